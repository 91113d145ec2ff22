//! Download counts for published items. Each user is counted once.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::op::Rejection;

use super::Step;
use crate::access::{everybody_on, owner};
use crate::apply::Stop;
use crate::apply::tree::live_place;
use crate::state::{download_key, load};
use crate::tables::{Table, Tables};

impl<T: Tables> Step<'_, '_, T> {
    /// Counts only direct children of a public directory, and not downloads by the owner.
    pub(super) fn count_download(&mut self, inode: &InodeId) -> Result<(), Stop> {
        let who = self.context.header.principal;
        let place = live_place(self.tables, inode, None)?;
        let directory = place.levels.get(1).ok_or(Rejection::Denied)?;
        let is_published = everybody_on(self.tables, &directory.inode)?.is_some();
        if !is_published || owner(self.tables, &place.home)? == Some(who) {
            return Err(Rejection::Denied.into());
        }
        let by_user = download_key(inode, &who);
        if self.tables.get(Table::Downloads, &by_user)?.is_none() {
            let count: u64 = load(self.tables, Table::Downloads, inode.as_bytes())?.unwrap_or(0);
            self.tables.put(Table::Downloads, &by_user, Vec::new());
            self.tables.put(Table::Downloads, inode.as_bytes(), encode(&count.saturating_add(1)));
        }
        Ok(())
    }
}
