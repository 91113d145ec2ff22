//! Account ops: user registration, keyring updates and sessions.

use coffer_model::access::EVERYBODY;
use coffer_model::bundle::Author;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{
    AttrsLeaf, Custody, Kind, Leaf, Object, Role, SEALED_SESSION_BYTES_MAX, SealedSessionLeaf,
    SessionLeaf, UserLeaf, VaultLeaf,
};
use coffer_model::op::{Change, Rejection, Rule};
use coffer_model::order::{INVITE_SECRET_BYTES_MAX, INVITE_SECRET_BYTES_MIN};
use coffer_model::session::CertificateHash;
use coffer_model::time::LogTime;

use super::{ENTRY_BYTES, Step, check_vault, expect, invalid};
use crate::apply::{OpError, are_certificate_times_valid, open_session, suspension};
use crate::sessions;
use crate::state::{
    CORE_VERSION_CHANGES, CORE_VERSION_PUBLIC, CORE_VERSION_SESSIONS, InodeState, Row, Usage, load,
};
use crate::tables::{Table, Tables};

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn register(
        &mut self,
        user: &Change<UserName, UserLeaf>,
        vault: &Change<InodeId, VaultLeaf>,
        attrs: &Change<InodeId, AttrsLeaf>,
    ) -> Result<(), OpError> {
        let header = self.context.header;
        let leaf = &user.leaf;
        if leaf.principal != header.principal || leaf.identity != header.key {
            return Err(Rejection::Denied.into());
        }
        if !self.consume_invite(leaf.invite.as_ref())? && !self.context.open_registration {
            return Err(Rejection::InviteRequired.into());
        }
        self.check_principal_unused(&user.key, &leaf.principal)?;
        if user.expected.is_some() || vault.expected.is_some() || attrs.expected.is_some() {
            return Err(invalid(Rule::UserIsNew));
        }
        self.claim_inode(&leaf.home)?;
        if leaf.keyring_epoch != 1 {
            return Err(invalid(Rule::FirstEpoch));
        }
        if vault.key != leaf.home || vault.leaf.home != leaf.home || attrs.key != leaf.home {
            return Err(invalid(Rule::HomeRoot));
        }
        check_vault(&vault.leaf)?;
        let is_sole_admin = vault.leaf.members.len() == 1
            && vault.leaf.role_of(leaf.principal) == Some(Role::Admin);
        if !is_sole_admin {
            return Err(invalid(Rule::HomeMembers));
        }
        let keyring = self.context.payload(&leaf.keyring, None)?;
        let login_record = self.context.payload(&leaf.login_record, None)?;
        let state = InodeState {
            kind: Kind::Directory,
            home: leaf.home,
            parent: None,
            linked: true,
            children: 0,
            vault: true,
        };
        self.tables.put(Table::Inodes, leaf.home.as_bytes(), encode(&state));
        self.tables.put(Table::Principals, leaf.principal.as_bytes(), user.key.as_str().into());
        let row = self.row(
            Object::User(user.key.clone()),
            user.expected,
            leaf,
            Leaf::User,
            keyring,
            login_record,
        );
        self.tables.put(Table::Users, user.key.as_str().as_bytes(), encode(&row));
        self.put_vault(vault)?;
        self.put_attrs(attrs, None)?;
        self.charge(&leaf.home, &leaf.home, Usage { bytes: ENTRY_BYTES, inodes: 1, rows: 0 })
    }

    /// Checks that neither the name nor the ID is taken. Users and groups share one namespace.
    pub(super) fn check_principal_unused(
        &self,
        name: &UserName,
        principal: &PrincipalId,
    ) -> Result<(), OpError> {
        let name = name.as_str().as_bytes();
        let is_everybody =
            *principal == EVERYBODY && self.context.core_version >= CORE_VERSION_PUBLIC;
        let is_taken = is_everybody
            || self.tables.get(Table::Users, name)?.is_some()
            || self.tables.get(Table::Groups, name)?.is_some()
            || self.tables.get(Table::Principals, principal.as_bytes())?.is_some();
        if is_taken { Err(Rejection::NameTaken.into()) } else { Ok(()) }
    }

    /// Consumes the invite if it is valid and the bundle carries its secret. Returns whether it did.
    pub(super) fn consume_invite(&mut self, invite: Option<&Hash>) -> Result<bool, OpError> {
        let Some(invite) = invite.filter(|_| self.context.core_version >= CORE_VERSION_CHANGES)
        else {
            return Ok(false);
        };
        let expires: Option<LogTime> = load(self.tables, Table::Invites, invite.as_bytes())?;
        let secret_len = self.context.blobs.get(invite).map_or(0, |secret_len| secret_len.len());
        let is_valid = expires.is_some_and(|expires| expires > self.context.time)
            && (INVITE_SECRET_BYTES_MIN..=INVITE_SECRET_BYTES_MAX).contains(&secret_len);
        if is_valid {
            self.tables.delete(Table::Invites, invite.as_bytes());
        }
        Ok(is_valid)
    }

    pub(super) fn update_user(&mut self, user: &Change<UserName, UserLeaf>) -> Result<(), OpError> {
        let key = user.key.as_str().as_bytes();
        let row: Row<UserLeaf> =
            load(self.tables, Table::Users, key)?.ok_or(Rejection::NotFound)?;
        let (old, new) = (&row.leaf, &user.leaf);
        if old.identity != self.context.header.key || old.principal != self.context.header.principal
        {
            return Err(Rejection::Denied.into());
        }
        expect(Object::User(user.key.clone()), Some(&row), user.expected)?;
        let only_keys_change = UserLeaf {
            keyring: new.keyring,
            keyring_epoch: new.keyring_epoch,
            login_record: new.login_record,
            ..old.clone()
        } == *new;
        if !only_keys_change || new.keyring_epoch != old.keyring_epoch + 1 {
            return Err(invalid(Rule::OnlyKeysChange));
        }
        let keyring = self.context.payload(&new.keyring, None)?;
        let login_record = self.context.payload(&new.login_record, Some(&row.second_payload))?;
        let row = self.row(
            Object::User(user.key.clone()),
            user.expected,
            new,
            Leaf::User,
            keyring,
            login_record,
        );
        self.tables.put(Table::Users, key, encode(&row));
        Ok(())
    }

    pub(super) fn open_session(
        &mut self,
        session: &Change<CertificateHash, SessionLeaf>,
    ) -> Result<(), OpError> {
        let header = self.context.header;
        let certificate = &session.leaf.certificate.certificate;
        let name = self
            .tables
            .get(Table::Principals, header.principal.as_bytes())?
            .ok_or(Rejection::NotFound)?;
        let user: Row<UserLeaf> =
            load(self.tables, Table::Users, &name)?.ok_or(Rejection::NotFound)?;
        let is_authorised = user.leaf.identity == header.key
            && certificate.principal == header.principal
            && certificate.cluster == self.context.cluster
            && certificate.suite == coffer_model::SUITE
            && session.leaf.certificate.verify(&user.leaf.identity).is_ok();
        if !is_authorised {
            return Err(Rejection::Denied.into());
        }
        if session.key != certificate.hash() || session.leaf.closed {
            return Err(invalid(Rule::SessionName));
        }
        if session.expected.is_some() {
            return Err(invalid(Rule::SessionOnce));
        }
        let suspension = suspension(self.tables, &header.principal)?;
        if suspension.is_some_and(|suspension| suspension.is_suspended) {
            return Err(Rejection::Denied.into());
        }
        if !are_certificate_times_valid(certificate.issued, certificate.expires, self.context.time)
        {
            return Err(invalid(Rule::SessionTimes));
        }
        self.put_session(session)
    }

    pub(super) fn close_session(
        &mut self,
        session: &Change<CertificateHash, SessionLeaf>,
    ) -> Result<(), OpError> {
        let key = session.key.as_hash().as_bytes();
        let row: Row<SessionLeaf> =
            load(self.tables, Table::Sessions, key)?.ok_or(Rejection::NotFound)?;
        if row.leaf.certificate.certificate.principal != self.context.header.principal {
            return Err(Rejection::Denied.into());
        }
        if !session.leaf.closed || session.leaf.certificate != row.leaf.certificate {
            return Err(invalid(Rule::SessionClosing));
        }
        self.put_session(session)?;
        self.tables.delete(Table::SealedSessions, key);
        Ok(())
    }

    pub(super) fn seal_session(
        &mut self,
        sealed: &Change<CertificateHash, SealedSessionLeaf>,
    ) -> Result<(), OpError> {
        if self.context.core_version < CORE_VERSION_CHANGES {
            return Err(invalid(Rule::LaterVersion));
        }
        let header = self.context.header;
        let name = self
            .tables
            .get(Table::Principals, header.principal.as_bytes())?
            .ok_or(Rejection::NotFound)?;
        let user: Row<UserLeaf> =
            load(self.tables, Table::Users, &name)?.ok_or(Rejection::NotFound)?;
        // An earlier op in the bundle may have closed the session.
        let is_own_session = header.author == Author::Session(sealed.key)
            && open_session(self.tables, &sealed.key, self.context.time)?.is_some();
        if !is_own_session || user.leaf.custody != Custody::Gateway {
            return Err(invalid(Rule::SealedSession));
        }
        let key = sealed.key.as_hash().as_bytes();
        let current: Option<Row<SealedSessionLeaf>> =
            load(self.tables, Table::SealedSessions, key)?;
        let object = Object::SealedSession(sealed.key);
        expect(object.clone(), current.as_ref(), sealed.expected)?;
        let payload = self.context.payload(&sealed.leaf.payload, None)?;
        if payload.len() > SEALED_SESSION_BYTES_MAX {
            return Err(invalid(Rule::SealedSession));
        }
        let row = self.row(
            object,
            sealed.expected,
            &sealed.leaf,
            Leaf::SealedSession,
            payload,
            Vec::new(),
        );
        self.tables.put(Table::SealedSessions, key, encode(&row));
        Ok(())
    }

    fn put_session(
        &mut self,
        session: &Change<CertificateHash, SessionLeaf>,
    ) -> Result<(), OpError> {
        let key = session.key.as_hash().as_bytes();
        let current: Option<Row<SessionLeaf>> = load(self.tables, Table::Sessions, key)?;
        let object = Object::Session(session.key);
        expect(object.clone(), current.as_ref(), session.expected)?;
        let row = self.row(
            object,
            session.expected,
            &session.leaf,
            Leaf::Session,
            Vec::new(),
            Vec::new(),
        );
        self.tables.put(Table::Sessions, key, encode(&row));
        if self.context.core_version >= CORE_VERSION_SESSIONS {
            sessions::update(self.tables, &session.leaf, self.context.time)?;
        }
        Ok(())
    }
}
