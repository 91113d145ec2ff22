//! Registration, login and password changes. The password never leaves this process. The keyring that a server returns
//! is decrypted with a key derived from the password, and verified against the user's signed record.

use std::sync::Arc;

use coffer_crypto::content::{Attrs, Mode, Xattrs};
use coffer_crypto::error::CryptoError;
use coffer_crypto::hpke::{HpkePublicKey, VaultKeyContext, seal_vault_key};
use coffer_crypto::keyring::{
    Keyring, KeyringKey, KeyringOwner, KeyringWrap, OpenKeyring, RecoveryCode, SealedKeyring,
};
use coffer_crypto::keys::{DirectorySecret, ObjectKey};
use coffer_crypto::login::{
    CREDENTIAL_BYTES, ExportKey, LoginIdentity, Password, login_finish, login_start,
    registration_finish, registration_start,
};
use coffer_crypto::padding::Padding;
use coffer_crypto::random::{inode_id, principal_id};
use coffer_crypto::session::{BearerToken, GatewaySession, SessionSecrets};
use coffer_crypto::sign::SessionKey;
use coffer_model::SUITE;
use coffer_model::acknowledgement::{Acknowledged, REGISTRATION_NONCE};
use coffer_model::bundle::OpProof;
use coffer_model::encoding::decode;
use coffer_model::hash::payload_hash;
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{Custody, Role, SessionLeaf, UserLeaf, VaultLeaf, VaultMember};
use coffer_model::op::{Change, Op, Rejection};
use coffer_model::session::{Certificate, SESSION_MS_MAX, Scope, SignedCertificate};
use coffer_model::signing::{PublicKey, Signer};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, known_reason};
use tonic::{Code, Status};

use crate::history::retention::Unlocked;
use crate::local::signing_pin::SigningPin;
use crate::local::state_dir::StateDir;
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{FIRST_KEY, HOME_MODE, Keys, seal_attributes};
use crate::metadata::verify::{CheckPolicy, Checked, Verifier, user_record};
use crate::namespace::usage::has_local_custody;
use crate::session::Session;
use crate::session::state::SessionState;
use crate::transport::pinning::{Endpoint, Pinned};
use crate::transport::{ChunkRoute, Credentials, Reach, Transport};
use crate::types::clock::{LogClock, now_ns};
use crate::types::error::ClientError;
use crate::util::boxed;

mod pins;
mod renewal;
pub(crate) mod sessions;
mod signing;
#[cfg(any(test, feature = "testing"))]
pub(crate) use renewal::NewKeys;

/// Maximum login attempts. A login restarts if the member that began it is gone.
const LOGIN_ATTEMPTS: u32 = 3;
/// Maximum attempts to sign a session certificate when the estimate of log time is wrong.
const SESSION_ATTEMPTS: u32 = 3;

/// A connection to a cluster before login.
pub struct Engine {
    transport: Arc<dyn Transport>,
    pinned: Pinned,
    state_dir: StateDir,
    pin: Arc<SigningPin>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct AccountOptions {
    /// Where the user's keys are unlocked.
    pub custody: Custody,
    /// The secret of an invite.
    pub invite: Option<Vec<u8>>,
}

impl AccountOptions {
    /// Local custody, without an invite.
    pub const fn standard() -> Self {
        Self { custody: Custody::Local, invite: None }
    }
}

/// A new or resumed session whose keys are unlocked on a gateway.
pub struct CustodySession {
    /// Lets the holder resume the session at any gateway.
    pub token: BearerToken,
    pub session: Session,
}

/// What happens to open sessions when the password changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenSessions {
    /// Revoke all sessions.
    End,
    /// Sessions stay valid until they are closed or expire.
    Keep,
}

/// The result of registering a user or re-encrypting their keyring.
pub struct Registered {
    /// Unlocks the keyring if the password is lost. Show it once, for the user to write down.
    pub recovery_code: RecoveryCode,
}

/// Rejects a mistyped recovery code, so that callers can fail before prompting for more input.
pub fn check_recovery_code(code: &str) -> Result<(), ClientError> {
    Ok(RecoveryCode::parse(code).map(drop)?)
}

impl Engine {
    /// Connects to the cluster at `endpoint`. Pins its identity on first contact and checks the pin afterwards.
    #[boxed]
    pub async fn connect(endpoint: &Endpoint, state_dir: StateDir) -> Result<Self, ClientError> {
        Self::connect_with_route(endpoint, state_dir, ChunkRoute::Auto, None).await
    }

    /// Like [`Self::connect`], but transfers chunks over `route`, and rejects a cluster that is not the `expected` one.
    #[boxed]
    pub async fn connect_with_route(
        endpoint: &Endpoint,
        state_dir: StateDir,
        route: ChunkRoute,
        expected: Option<ClusterId>,
    ) -> Result<Self, ClientError> {
        let pinned = Pinned::connect_and_pin(endpoint, &state_dir, expected).await?;
        let transport = Arc::new(pinned.transport(route)?);
        Ok(Self::over(transport, pinned, state_dir))
    }

    /// Creates an engine for the cluster of a saved session.
    pub fn from_session(state: &SessionState, state_dir: StateDir) -> Result<Self, ClientError> {
        let pinned = state.pinned.clone();
        let transport = Arc::new(pinned.transport(ChunkRoute::Auto)?);
        Ok(Self::over(transport, pinned, state_dir))
    }

    pub fn over(transport: Arc<dyn Transport>, pinned: Pinned, state_dir: StateDir) -> Self {
        let pin = Arc::new(SigningPin::of(&state_dir, &pinned.cluster));
        Self { transport, pinned, state_dir, pin }
    }

    pub fn pinned(&self) -> &Pinned {
        &self.pinned
    }

    #[boxed]
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        self.transport
            .get_status(None, pb::GetStatusRequest {})
            .await
            .map_err(|status| ClientError::of_status(&status))
    }

    /// Which storage nodes are reachable from this machine, if known.
    #[boxed]
    pub async fn reach(&self) -> Option<Reach> {
        self.transport.reach().await
    }

    #[boxed]
    pub async fn server_version(&self) -> Result<String, ClientError> {
        let request = pb::GetDescriptorRequest { known_number: self.pinned.descriptor()?.number };
        let response = self.transport.get_descriptor(None, request).await;
        Ok(response.map_err(|status| ClientError::of_status(&status))?.version)
    }

    /// Whether the servers say that a user's keys are in local custody. False for a name that is not registered.
    #[boxed]
    pub async fn has_local_custody(&self, name: &UserName) -> Result<bool, ClientError> {
        match has_local_custody(&*self.transport, name).await {
            Err(ClientError::NotFound { .. } | ClientError::UnknownUser { .. }) => Ok(false),
            response => response,
        }
    }

    /// Registers a user and creates their home, without logging in.
    #[boxed]
    pub async fn register(
        &self,
        name: &UserName,
        password: &str,
        options: &AccountOptions,
    ) -> Result<Registered, ClientError> {
        let (registration, _) = self.create_user(name, password, options).await?;
        Ok(Registered { recovery_code: registration.recovery_code })
    }

    /// Registers a user in gateway custody and opens a session.
    #[boxed]
    pub async fn register_in_custody(
        &self,
        name: &UserName,
        password: &str,
        invite: Option<Vec<u8>>,
    ) -> Result<(Registered, CustodySession), ClientError> {
        let options = AccountOptions { custody: Custody::Gateway, invite };
        let (registration, clock) = self.create_user(name, password, &options).await?;
        let Registration { user, opened, recovery_code, .. } = registration;
        let session = self.begin_in_custody(name, &user, opened, &clock).await?;
        Ok((Registered { recovery_code }, session))
    }

    async fn create_user(
        &self,
        name: &UserName,
        password: &str,
        options: &AccountOptions,
    ) -> Result<(Registration, LogClock), ClientError> {
        let password = parse_password(password)?;
        let (login_record, export_key, response) = self.new_login(name, password).await?;
        if !response.open_registration && options.invite.is_none() {
            return Err(ClientError::InviteRequired);
        }
        let clock = LogClock::default();
        clock.note(response.log_time_ms);
        let cluster = self.pinned.cluster;
        let signed_answers_flag = self.signed_answers_mark(name).await?;
        let registration = Registration::new(
            cluster,
            name,
            (login_record, &export_key),
            signed_answers_flag,
            options,
        )?;
        let signer = (name, registration.user.principal, &registration.opened.keyring.identity);
        let ops = std::slice::from_ref(&registration.op);
        let outcome = self.change_credentials(signer, &clock, ops, CheckPolicy::Warn).await?;
        outcome.map_err(|rejection| ClientError::rejected(rejection, name.as_str()))?;
        Ok((registration, clock))
    }

    /// Logs in and opens a twelve-hour session. Persist the result with [`crate::SessionFile::save`].
    #[boxed]
    pub async fn login(
        &self,
        name: &UserName,
        password: &str,
    ) -> Result<SessionState, ClientError> {
        let mut account = self.account(name, password).await?;
        self.sync_pins(name, &mut account).await;
        self.begin_session(name, &account.user.leaf, account.opened, &account.clock).await
    }

    /// Checks a user's password without opening a session.
    #[boxed]
    pub async fn check_password(
        &self,
        name: &UserName,
        password: &str,
    ) -> Result<bool, ClientError> {
        match self.account(name, password).await {
            Ok(_) => Ok(true),
            Err(ClientError::WrongPassword) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Unlocks the identity key, which signs purges and retention rules. No session is opened.
    #[boxed]
    pub async fn unlock(&self, name: &UserName, password: &str) -> Result<Unlocked, ClientError> {
        Ok(Unlocked(self.account(name, password).await?.opened.keyring.identity))
    }

    /// Logs in a user in gateway custody. A user in local custody is rejected only after the password is verified, so
    /// that the custody mode does not leak to others.
    #[boxed]
    pub async fn login_in_custody(
        &self,
        name: &UserName,
        password: &str,
    ) -> Result<CustodySession, ClientError> {
        let account = self.account(name, password).await?;
        if account.user.leaf.custody != Custody::Gateway {
            return Err(ClientError::LocalCustody);
        }
        self.begin_in_custody(name, &account.user.leaf, account.opened, &account.clock).await
    }

    /// Resumes the session of a bearer token from the encrypted state that the cluster stores.
    #[boxed]
    pub async fn take_up(&self, token: &BearerToken) -> Result<Session, ClientError> {
        let hash = token.session().as_hash().as_bytes().to_vec();
        let request = pb::GetSealedSessionRequest { certificate_hash: hash.into() };
        let response = match self.transport.get_sealed_session(None, request).await {
            Ok(response) => response,
            Err(status) if status.code() == Code::NotFound => {
                return Err(ClientError::NoSuchSession);
            }
            Err(status) => return Err(ClientError::of_status(&status)),
        };
        // Check the token first, so that only its holder learns that the session has ended.
        let stored = token.open(&self.pinned.cluster, &response.sealed);
        let stored = stored.map_err(|_| ClientError::WrongToken)?;
        if response.ended {
            return Err(ClientError::SessionExpired);
        }
        self.session(self.restore_session_state(stored).await?)
    }

    /// Opens a session and stores it in the cluster, encrypted under a new bearer token.
    async fn begin_in_custody(
        &self,
        name: &UserName,
        user: &UserLeaf,
        opened: OpenKeyring,
        clock: &LogClock,
    ) -> Result<CustodySession, ClientError> {
        let state = self.begin_session(name, user, opened, clock).await?;
        let token = BearerToken::generate(state.certificate.certificate.hash());
        let stored = state.to_kept();
        let session = self.session(state)?;
        session.keep(&token, &stored).await?;
        Ok(CustodySession { token, session })
    }

    /// Changes the password. The recovery code stays valid, and the old password cannot unlock keyrings stored
    /// afterwards.
    #[boxed]
    pub async fn change_password(
        &self,
        name: &UserName,
        old: &str,
        new: &str,
        open_sessions: OpenSessions,
    ) -> Result<(), ClientError> {
        let new = parse_password(new)?;
        let account = self.account(name, old).await?;
        let (login_record, export_key, _) = self.new_login(name, new).await?;
        let Account { user, sealed, opened, clock } = account;
        let cluster = self.pinned.cluster;
        let owner = KeyringOwner { cluster, principal: user.leaf.principal };
        let keyring = sealed.with_password(&owner, &opened, &export_key)?.encode();
        self.replace_keyring(
            (name, &user),
            &opened.keyring,
            keyring,
            login_record,
            &clock,
            open_sessions,
        )
        .await
    }

    /// Resets the password with the recovery code, and returns a new code to be shown once. The old password and code
    /// cannot unlock keyrings stored afterwards.
    #[boxed]
    pub async fn recover(
        &self,
        name: &UserName,
        code: &str,
        new: &str,
        open_sessions: OpenSessions,
    ) -> Result<Registered, ClientError> {
        self.recover_at(Custody::Local, name, code, new, open_sessions).await
    }

    /// Like [`Self::recover`], running on `host`. A gateway never unlocks the keys of a user in local custody.
    #[boxed]
    pub async fn recover_at(
        &self,
        host: Custody,
        name: &UserName,
        code: &str,
        new: &str,
        open_sessions: OpenSessions,
    ) -> Result<Registered, ClientError> {
        let new = parse_password(new)?;
        let code = RecoveryCode::parse(code)?;
        let cluster = self.pinned.cluster;
        let request = pb::GetKeyringRequest { name: name.to_string() };
        let response = self.transport.get_keyring(None, request).await;
        let response = response.map_err(|status| match status.code() {
            Code::NotFound => ClientError::NotFound { what: format!("the user {name}") },
            _ => ClientError::of_status(&status),
        })?;
        // The response is untrusted, but a keyring that the code unlocks is the user's own: a server cannot wrap a key
        // for a code that it does not know.
        let proof: OpProof = decode("user record", &response.user_proof)?;
        let user = user_record(&proof, &cluster, name)?;
        if host == Custody::Gateway && user.leaf.custody != host {
            return Err(ClientError::LocalCustody);
        }
        let sealed = check_keyring(&user.leaf, &response.keyring)?;
        let owner = KeyringOwner { cluster, principal: user.leaf.principal };
        let opened = sealed.open_with_recovery(&owner, &code).map_err(|error| match error {
            CryptoError::Tampered => ClientError::WrongRecoveryCode,
            other => other.into(),
        })?;
        opened.verify(&user.leaf.identity, &HpkePublicKey::from_bytes(user.leaf.hpke))?;
        self.apply_signed_answers_mark(&sealed);
        let clock = LogClock::default();
        self.reencrypt_keyring(name, &user, &opened.keyring, (new, open_sessions), &clock).await
    }

    /// Replaces the recovery code and invalidates the old one. The new code is to be shown once.
    #[boxed]
    pub async fn change_recovery_code(
        &self,
        name: &UserName,
        password: &str,
    ) -> Result<Registered, ClientError> {
        let Account { user, opened, clock, .. } = self.account(name, password).await?;
        let password = parse_password(password)?;
        let password_and_sessions = (password, OpenSessions::Keep);
        self.reencrypt_keyring(name, &user, &opened.keyring, password_and_sessions, &clock).await
    }

    /// Re-encrypts the keyring under a new key, wrapped for the password and a new recovery code. A leaked old key
    /// cannot decrypt later keyrings.
    async fn reencrypt_keyring(
        &self,
        name: &UserName,
        user: &Checked<UserLeaf>,
        keyring: &Keyring,
        (password, open_sessions): (Password, OpenSessions),
        clock: &LogClock,
    ) -> Result<Registered, ClientError> {
        let owner = KeyringOwner { cluster: self.pinned.cluster, principal: user.leaf.principal };
        let (login_record, export_key, response) = self.new_login(name, password).await?;
        clock.note(response.log_time_ms);
        let (key, recovery_code) = (KeyringKey::generate(), RecoveryCode::generate());
        let wraps = [
            key.wrap_for_password(&owner, &export_key),
            key.wrap_for_recovery(&owner, &recovery_code),
        ];
        let wraps = wraps.into_iter().chain(self.signed_answers_mark(name).await?).collect();
        let epoch = user.leaf.keyring_epoch + 1;
        let sealed = SealedKeyring::seal(&owner, epoch, &key, keyring, wraps)?.encode();
        self.replace_keyring((name, user), keyring, sealed, login_record, clock, open_sessions)
            .await?;
        Ok(Registered { recovery_code })
    }

    /// Updates the user record with the next keyring epoch and its login record.
    async fn replace_keyring(
        &self,
        (name, user): (&UserName, &Checked<UserLeaf>),
        opened: &Keyring,
        keyring: Vec<u8>,
        login_record: Vec<u8>,
        clock: &LogClock,
        open_sessions: OpenSessions,
    ) -> Result<(), ClientError> {
        let leaf = UserLeaf {
            keyring: payload_hash(&keyring),
            keyring_epoch: user.leaf.keyring_epoch + 1,
            login_record: payload_hash(&login_record),
            ..user.leaf.clone()
        };
        let change = Change { key: name.clone(), expected: Some(user.hash), leaf };
        let op = PlannedOp::new(Op::UpdateUser { user: change }, vec![keyring, login_record]);
        let (signer, check_policy) =
            ((name, user.leaf.principal, &opened.identity), CheckPolicy::Confirmation);
        let mut ops = vec![op];
        if open_sessions == OpenSessions::End {
            ops.push(PlannedOp::new(Op::EndSessions, Vec::new()));
        }
        let submitted = match self.change_credentials(signer, clock, &ops, check_policy).await {
            // Members of an earlier release do not support `EndSessions`, and reject both ops.
            Err(ClientError::Refused { .. }) if ops.len() > 1 && !self.pin.is_required() => {
                tracing::warn!(
                    "existing sessions were not revoked because the cluster is being upgraded"
                );
                self.change_credentials(signer, clock, &ops[..1], check_policy).await
            }
            submitted => submitted,
        };
        submitted?.map(drop).map_err(|rejection| ClientError::rejected(rejection, name.as_str()))
    }

    /// Verifies the password and unlocks the account, restarting the login if it expires.
    async fn account(&self, name: &UserName, password: &str) -> Result<Account, ClientError> {
        let mut attempt = 1;
        loop {
            match self.prove_password(name, password).await {
                Ok(account) => {
                    self.apply_signed_answers_mark(&account.sealed);
                    return Ok(account);
                }
                Err(LoginError::Restart(status)) if attempt < LOGIN_ATTEMPTS => {
                    tracing::debug!(code = ?status.code(), "restarting login");
                    attempt += 1;
                }
                Err(LoginError::Restart(status)) => return Err(ClientError::of_status(&status)),
                Err(LoginError::Failed(error)) => return Err(error),
            }
        }
    }

    /// Runs OPAQUE registration for a new password. Returns the login record, the key that wraps the keyring, and the
    /// server's response.
    async fn new_login(
        &self,
        name: &UserName,
        password: Password,
    ) -> Result<(Vec<u8>, ExportKey, pb::StartRegistrationResponse), ClientError> {
        let (state, message) = registration_start(&password)?;
        let request = pb::StartRegistrationRequest {
            name: name.to_string(),
            message: message.into(),
            own_credential: true,
        };
        let answer = self.transport.start_registration(None, request.clone()).await;
        let answer = answer.map_err(|status| ClientError::of_status(&status))?;
        // With its own response, a gateway could make the password useless, or guess it offline.
        let subject = Acknowledged::Registration {
            name: &request.name,
            request: &request.message,
            own_credential: request.own_credential,
            response: &answer.message,
            credential: &answer.credential,
        };
        let (members, expected) = (self.members(Some(name))?, (&REGISTRATION_NONCE, &subject));
        members.check_acknowledgement(&answer.acknowledgement, expected, None).await?;
        let identity = LoginIdentity { cluster: self.pinned.cluster, name: name.clone() };
        let response = answer.message.clone();
        let finished = tokio::task::spawn_blocking(move || {
            registration_finish(state, &password, &response, &identity)
        });
        let (record, export_key) = finished.await.map_err(|_| ClientError::Stopped)??;
        // Members derive the user's OPRF key from the credential ID at each login.
        if !matches!(answer.credential.len(), 0 | CREDENTIAL_BYTES) {
            return Err(ClientError::tampered("the credential ID has the wrong length"));
        }
        Ok(([answer.credential.as_ref(), &record].concat(), export_key, answer))
    }

    pub(crate) async fn begin_session(
        &self,
        name: &UserName,
        user: &UserLeaf,
        opened: OpenKeyring,
        clock: &LogClock,
    ) -> Result<SessionState, ClientError> {
        let key = SessionKey::generate();
        let certificate = self.open_session((name, user), &opened, &key, clock).await?;
        let Keyring { hpke, pins, previous, .. } = opened.keyring;
        let secrets = SessionSecrets { key, hpke, pins, previous };
        let &UserLeaf { principal, home, identity, .. } = user;
        self.session_state(SessionOwner { name, principal, home, identity }, certificate, secrets)
            .await
    }

    async fn restore_session_state(
        &self,
        stored: GatewaySession,
    ) -> Result<SessionState, ClientError> {
        let GatewaySession { name, home, identity, certificate, key, hpke, previous } = stored;
        let principal = certificate.certificate.principal;
        let secrets = SessionSecrets { key, hpke, pins: Vec::new(), previous };
        self.session_state(
            SessionOwner { name: &name, principal, home, identity },
            certificate,
            secrets,
        )
        .await
    }

    /// Runs the OPAQUE login and unlocks the keyring with its export key.
    async fn prove_password(&self, name: &UserName, password: &str) -> Result<Account, LoginError> {
        let password = parse_password(password)?;
        let (state, message) = login_start(&password).map_err(ClientError::from)?;
        let request = pb::StartLoginRequest { name: name.to_string(), message: message.into() };
        let started = self.transport.start_login(None, request).await;
        let started = started.map_err(LoginError::of_status)?;
        let identity = LoginIdentity { cluster: self.pinned.cluster, name: name.clone() };
        let finished = tokio::task::spawn_blocking(move || {
            login_finish(state, &password, &started.message, &identity)
        });
        let finished = finished.await.map_err(|_| ClientError::Stopped)?;
        let (message, export_key) = finished.map_err(ClientError::from)?;
        let request = pb::FinishLoginRequest { attempt: started.attempt, message: message.into() };
        let response = self.transport.finish_login(None, request).await;
        let response = response.map_err(LoginError::of_status)?;
        let clock = LogClock::default();
        clock.note(response.log_time_ms);
        Ok(open_account(&self.pinned.cluster, name, &response, &export_key, clock)?)
    }

    /// Signs a session certificate for `key` and commits it to the log.
    async fn open_session(
        &self,
        (name, user): (&UserName, &UserLeaf),
        opened: &OpenKeyring,
        key: &SessionKey,
        clock: &LogClock,
    ) -> Result<SignedCertificate, ClientError> {
        let identity = &opened.keyring.identity;
        let mut last_rejection = None;
        for _ in 0..SESSION_ATTEMPTS {
            let issued = clock.now();
            let certificate = Certificate {
                suite: SUITE,
                cluster: self.pinned.cluster,
                principal: user.principal,
                key: key.public_key(),
                scope: Scope::Full,
                issued,
                expires: issued.plus_ms(SESSION_MS_MAX),
            }
            .sign(identity);
            let leaf = SessionLeaf { certificate: certificate.clone(), closed: false };
            let key = certificate.certificate.hash();
            let op = Op::OpenSession { session: Change { key, expected: None, leaf } };
            // No cross-check is needed: the session's first read proves that it is in the log, and that read is
            // confirmed.
            let ops = [PlannedOp::new(op, Vec::new())];
            match self.submit_as((name, user.principal, identity), clock, &ops).await? {
                Ok(_) => return Ok(certificate),
                // The certificate's validity period was off. The submission has updated the log clock, so retry.
                Err(rejection @ Rejection::Invalid(_)) => last_rejection = Some(rejection),
                // The op is signed by the user's own identity, so suspension is the only reason for a denial.
                Err(Rejection::Denied) => return Err(suspended()),
                Err(rejection) => return Err(ClientError::rejected(rejection, "the session")),
            }
        }
        let rejection = last_rejection.unwrap_or(Rejection::Denied);
        Err(ClientError::rejected(rejection, "the session"))
    }

    /// Builds the session state, fetching the home's access list.
    async fn session_state(
        &self,
        owner: SessionOwner<'_>,
        certificate: SignedCertificate,
        secrets: SessionSecrets,
    ) -> Result<SessionState, ClientError> {
        let previous = secrets.previous.iter().map(|keys| keys.identity).collect();
        self.session_state_with_identities(owner, certificate, secrets, previous).await
    }

    /// Like [`Self::session_state`], given the user's previous identities.
    async fn session_state_with_identities(
        &self,
        owner: SessionOwner<'_>,
        certificate: SignedCertificate,
        secrets: SessionSecrets,
        mut identities: Vec<PublicKey>,
    ) -> Result<SessionState, ClientError> {
        let SessionOwner { name, principal, home, identity } = owner;
        let SessionSecrets { key, hpke, pins, previous } = secrets;
        let credentials =
            Credentials::new(self.pinned.cluster, certificate.certificate.hash(), key);
        identities.push(identity);
        let verifier = Verifier::new(self.pinned.cluster, principal, identities);
        let members = self.members(Some(name))?;
        let vault = verifier.fetch_own_vault(&members, &credentials, home).await?;
        members.confirm(Some(&credentials), CheckPolicy::Warn).await?;
        // An engine may be older than the latest descriptor, and the session must know its timeline.
        let (_, successors) = members.descriptors.chain();
        Ok(SessionState {
            pinned: Pinned { successors, ..self.pinned.clone() },
            principal,
            name: name.clone(),
            home,
            identity,
            certificate,
            vault: vault.leaf,
            vault_hash: vault.hash,
            secrets: SessionSecrets { key: credentials.into_key(), hpke, pins, previous },
        })
    }

    pub fn session(&self, state: SessionState) -> Result<Session, ClientError> {
        Session::resume_with(
            Arc::clone(&self.transport),
            state,
            &self.state_dir,
            Arc::clone(&self.pin),
        )
    }
}

struct SessionOwner<'a> {
    name: &'a UserName,
    principal: PrincipalId,
    home: InodeId,
    identity: PublicKey,
}

/// A user whose keyring is unlocked.
struct Account {
    user: Checked<UserLeaf>,
    sealed: SealedKeyring,
    opened: OpenKeyring,
    clock: LogClock,
}

enum LoginError {
    /// The member has lost the login state, so the login must restart.
    Restart(Status),
    Failed(ClientError),
}

impl LoginError {
    fn of_status(status: Status) -> Self {
        let is_expired = known_reason(&status) == Some(Reason::LoginExpired);
        if is_expired || matches!(status.code(), Code::NotFound | Code::Aborted) {
            return Self::Restart(status);
        }
        if known_reason(&status) == Some(Reason::Denied) {
            return Self::Failed(suspended());
        }
        // A wrong password and an unknown user are indistinguishable.
        if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) {
            return Self::Failed(ClientError::WrongPassword);
        }
        Self::Failed(ClientError::of_status(&status))
    }
}

impl From<ClientError> for LoginError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error)
    }
}

fn suspended() -> ClientError {
    ClientError::Denied { what: "an administrator has suspended this user".to_owned() }
}

fn parse_password(input: &str) -> Result<Password, ClientError> {
    Password::new(input).map_err(|error| {
        let why = match error {
            CryptoError::Malformed(_) => "it is empty".to_owned(),
            other => other.to_string(),
        };
        ClientError::InvalidPassword { why }
    })
}

/// Verifies the untrusted login response and unlocks the keyring. The user record must be signed by its own identity,
/// the keyring must match the record's hash, and the keys inside must match the record's public keys.
fn open_account(
    cluster: &ClusterId,
    name: &UserName,
    response: &pb::FinishLoginResponse,
    export_key: &ExportKey,
    clock: LogClock,
) -> Result<Account, ClientError> {
    let proof: OpProof = decode("user record", &response.user_proof)?;
    let user = user_record(&proof, cluster, name)?;
    let sealed = check_keyring(&user.leaf, &response.keyring)?;
    let owner = KeyringOwner { cluster: *cluster, principal: user.leaf.principal };
    let opened = sealed.open_with_password(&owner, export_key)?;
    opened.verify(&user.leaf.identity, &HpkePublicKey::from_bytes(user.leaf.hpke))?;
    Ok(Account { user, sealed, opened, clock })
}

/// Decodes the encrypted keyring, after checking it against the user record.
fn check_keyring(user: &UserLeaf, blob: &[u8]) -> Result<SealedKeyring, ClientError> {
    if payload_hash(blob) != user.keyring {
        return Err(ClientError::tampered("the keyring does not match the user record"));
    }
    let sealed = SealedKeyring::decode(blob)?;
    if sealed.epoch() != user.keyring_epoch {
        return Err(ClientError::RolledBack {
            what: "the keyring epoch does not match the user record".to_owned(),
        });
    }
    Ok(sealed)
}

/// A new user's record, keys and registration op.
pub(crate) struct Registration {
    pub(crate) user: UserLeaf,
    pub(crate) opened: OpenKeyring,
    pub(crate) recovery_code: RecoveryCode,
    pub(crate) op: PlannedOp,
}

impl Registration {
    fn new(
        cluster: ClusterId,
        name: &UserName,
        (login_record, export_key): (Vec<u8>, &ExportKey),
        mark: Option<KeyringWrap>,
        options: &AccountOptions,
    ) -> Result<Self, ClientError> {
        let principal = principal_id();
        let owner = KeyringOwner { cluster, principal };
        let (keyring, key) = (Keyring::generate(), KeyringKey::generate());
        let recovery_code = RecoveryCode::generate();
        let wraps = [
            key.wrap_for_password(&owner, export_key),
            key.wrap_for_recovery(&owner, &recovery_code),
        ];
        let wraps = wraps.into_iter().chain(mark).collect();
        let sealed = SealedKeyring::seal(&owner, 1, &key, &keyring, wraps)?.encode();
        let (user, op) =
            register_op(cluster, name, &owner, &keyring, login_record, sealed, options)?;
        Ok(Self { user, opened: OpenKeyring { keyring, key }, recovery_code, op })
    }
}

/// Builds a new user's record and the op, with payloads, that registers the user and creates their home.
pub(crate) fn register_op(
    cluster: ClusterId,
    name: &UserName,
    owner: &KeyringOwner,
    keyring: &Keyring,
    login_record: Vec<u8>,
    sealed_keyring: Vec<u8>,
    options: &AccountOptions,
) -> Result<(UserLeaf, PlannedOp), ClientError> {
    let (identity, hpke) = keyring.public_keys();
    let (home, secret) = (inode_id(), DirectorySecret::generate());
    let epoch = FIRST_KEY;
    let context = VaultKeyContext { cluster, vault: home, epoch, principal: owner.principal };
    let vault = VaultLeaf {
        home,
        epoch,
        key_commitment: secret.commitment(&cluster, &home, epoch),
        members: vec![VaultMember {
            principal: owner.principal,
            role: Role::Admin,
            sealed_key: seal_vault_key(&hpke, &context, &secret)?,
        }],
        former_key: None,
        gateway_custody: options.custody == Custody::Gateway,
        padding: true,
    };
    let attrs =
        Attrs { mode: Mode::from_bits(HOME_MODE), mtime_ns: now_ns(), xattrs: Xattrs::default() };
    let key = Keys::New(ObjectKey::Directory(&secret));
    let (attrs, sealed_attrs) = seal_attributes(&cluster, home, key, &attrs, Padding::Bucket);
    let user = UserLeaf {
        principal: owner.principal,
        identity,
        hpke: *hpke.as_bytes(),
        home,
        custody: options.custody,
        keyring: payload_hash(&sealed_keyring),
        keyring_epoch: 1,
        login_record: payload_hash(&login_record),
        invite: options.invite.as_deref().map(payload_hash),
    };
    let op = Op::Register {
        user: Change { key: name.clone(), expected: None, leaf: user.clone() },
        vault: Change { key: home, expected: None, leaf: vault },
        attrs: Change { key: home, expected: None, leaf: attrs },
    };
    let mut blobs = vec![sealed_keyring, login_record, sealed_attrs];
    blobs.extend(options.invite.clone());
    Ok((user, PlannedOp::new(op, blobs)))
}
