//! Download counts for published items. Each user is counted once.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::op::Rejection;

use super::Step;
use crate::access::{owner, public_grant};
use crate::apply::OpError;
use crate::apply::tree::locate_live;
use crate::state::{download_key, load};
use crate::tables::{Table, Tables};

impl<T: Tables> Step<'_, '_, T> {
    /// Counts only direct children of a public directory, and not downloads by the owner.
    pub(super) fn count_download(&mut self, inode: &InodeId) -> Result<(), OpError> {
        let author = self.context.header.principal;
        let location = locate_live(self.tables, inode, None)?;
        let directory = location.levels.get(1).ok_or(Rejection::Denied)?;
        let is_published = public_grant(self.tables, &directory.inode)?.is_some();
        if !is_published || owner(self.tables, &location.home)? == Some(author) {
            return Err(Rejection::Denied.into());
        }
        let user_key = download_key(inode, &author);
        if self.tables.get(Table::Downloads, &user_key)?.is_none() {
            let count: u64 = load(self.tables, Table::Downloads, inode.as_bytes())?.unwrap_or(0);
            self.tables.put(Table::Downloads, &user_key, Vec::new());
            self.tables.put(Table::Downloads, inode.as_bytes(), encode(&count.saturating_add(1)));
        }
        Ok(())
    }
}
