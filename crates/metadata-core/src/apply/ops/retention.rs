//! Retention rules and purge requests. Only a home's owner (the user, or an admin of the group) may create them.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::op::{Rejection, Rule};
use coffer_model::retention::{PURGES_MAX, PurgeParts, PurgeTarget, RetentionRule, STEPS_MAX};

use super::{Step, invalid};
use crate::access;
use crate::apply::OpError;
use crate::apply::tree::{directory, locate_any};
use crate::query::is_suspended;
use crate::retention::rules::{
    DirectoryRule, PurgeRequest, home_key, request_key, requests_of, rule_key,
};
use crate::state::Event;
use crate::tables::{Table, Tables};

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn set_retention(
        &mut self,
        directory: &InodeId,
        rule: Option<&RetentionRule>,
    ) -> Result<(), OpError> {
        let home = self.check_home_owner(directory)?;
        if rule.is_some_and(|rule| rule.steps.len() > STEPS_MAX) {
            return Err(invalid(Rule::RetentionSteps));
        }
        let key = rule_key(&home, directory);
        if rule.is_none() && self.tables.get(Table::Rules, &key)?.is_none() {
            return Err(Rejection::NotFound.into());
        }
        let row = DirectoryRule {
            made: self.event(),
            author: self.context.header.principal,
            rule: rule.cloned(),
        };
        self.tables.put(Table::Rules, &key, encode(&row));
        self.tables.put(Table::Rules, &home_key(&home), Vec::new());
        Ok(())
    }

    pub(super) fn request_purge(
        &mut self,
        target: PurgeTarget,
        parts: PurgeParts,
    ) -> Result<(), OpError> {
        let home = self.check_home_owner(&target.directory)?;
        if requests_of(self.tables, &home)?.len() >= PURGES_MAX {
            return Err(invalid(Rule::PendingPurges));
        }
        let request = PurgeRequest {
            home,
            made: self.event(),
            author: self.context.header.principal,
            target,
            parts,
        };
        self.tables.put(Table::Rules, &request_key(&home, self.at), encode(&request));
        Ok(())
    }

    pub(super) fn cancel_purge(&mut self, target: &PurgeTarget) -> Result<(), OpError> {
        let home = self.check_home_owner(&target.directory)?;
        let mut requests = requests_of(self.tables, &home)?;
        requests.retain(|request| request.target == *target);
        for request in &requests {
            self.tables.delete(Table::Rules, &request_key(&home, request.made.at));
        }
        if requests.is_empty() { Err(Rejection::NotFound.into()) } else { Ok(()) }
    }

    /// The home of a directory, if the author owns it.
    fn check_home_owner(&self, inode: &InodeId) -> Result<InodeId, OpError> {
        let (home, author) = (locate_any(self.tables, inode)?.home, self.context.header.principal);
        // Suspending a user ends their sessions, but they could still sign this op with their identity key.
        if is_suspended(self.tables, &author)? || !access::owns(self.tables, author, &home)? {
            return Err(Rejection::Denied.into());
        }
        directory(self.tables, inode)?;
        Ok(home)
    }

    const fn event(&self) -> Event {
        Event { at: self.at, time: self.context.time }
    }
}
