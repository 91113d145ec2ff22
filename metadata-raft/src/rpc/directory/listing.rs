//! Snapshots for paginated listings. All pages of a listing are read from the view of its first page, which is kept in
//! a small LRU cache with expiry.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_metadata_core::query::Want;
use coffer_model::id::{InodeId, MemberId, NameTag, PrincipalId};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, status};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::context::status::invalid;
use crate::storage::store::View;

/// Maximum cached views. Each pins data that compaction could otherwise drop.
const LISTINGS_MAX: usize = 32;
/// Idle timeout of a listing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum lifetime of a listing.
const AGE_MAX: Duration = Duration::from_secs(600);

/// A listing's snapshot and request parameters.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) view: Arc<View>,
    pub(crate) revision: u64,
    pub(crate) principal: PrincipalId,
    pub(crate) directory: InodeId,
    pub(crate) want: Want,
    pub(crate) deleted: bool,
    /// The revision to read; 0 means the latest in `view`.
    pub(crate) at: u64,
}

/// A page token: `1.<member>.<listing>.<tag>`, in hexadecimal. It needs no signature, because every page checks the
/// caller's session and the listing's parameters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Token {
    pub(crate) member: MemberId,
    pub(crate) listing: u64,
    pub(crate) after: NameTag,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}.{:016x}.{}", self.member, self.listing, self.after)
    }
}

impl Token {
    /// The token in a request; none for a first page.
    pub(crate) fn of(page: &pb::ListRequest) -> Result<Option<Self>, Status> {
        Some(page.page_token.as_str()).filter(|text| !text.is_empty()).map(Self::parse).transpose()
    }

    pub(crate) fn parse(text: &str) -> Result<Self, Status> {
        let invalid_token = || invalid(Reason::PageToken, "invalid page token");
        let parts: Vec<&str> = text.split('.').collect();
        let &["1", member, listing, after] = parts.as_slice() else { return Err(invalid_token()) };
        let number = |digits: &str| u64::from_str_radix(digits, 16).map_err(|_| invalid_token());
        let token = Self {
            member: MemberId::from_u64(number(member)?),
            listing: number(listing)?,
            after: after.parse().map_err(|_| invalid_token())?,
        };
        // Accept only the canonical encoding.
        if token.to_string() == text { Ok(token) } else { Err(invalid_token()) }
    }
}

/// One member's open listings.
#[derive(Debug)]
pub(crate) struct Listings {
    me: MemberId,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    next: u64,
    /// Ordered from least to most recently used.
    cached: VecDeque<CachedListing>,
}

#[derive(Debug)]
struct CachedListing {
    id: u64,
    created_at: Instant,
    used_at: Instant,
    listing: Arc<Listing>,
}

impl Listings {
    /// `first` is the first listing ID. A random value invalidates tokens from earlier runs.
    pub(crate) fn new(me: MemberId, first: u64) -> Self {
        Self { me, state: Mutex::new(State { next: first, cached: VecDeque::new() }) }
    }

    /// Caches a listing and returns the token for the page after `after`.
    pub(crate) fn keep(&self, listing: Arc<Listing>, after: NameTag) -> Token {
        self.keep_at(listing, after, Instant::now())
    }

    fn keep_at(&self, listing: Arc<Listing>, after: NameTag, now: Instant) -> Token {
        let mut state = self.state.lock();
        state.evict_expired(now);
        if state.cached.len() >= LISTINGS_MAX {
            state.cached.pop_front();
        }
        let id = state.next;
        state.next = id.wrapping_add(1);
        state.cached.push_back(CachedListing { id, created_at: now, used_at: now, listing });
        Token { member: self.me, listing: id, after }
    }

    pub(crate) fn find(&self, token: &Token) -> Result<Arc<Listing>, Status> {
        self.find_at(token, Instant::now())
    }

    fn find_at(&self, token: &Token, now: Instant) -> Result<Arc<Listing>, Status> {
        let mut state = self.state.lock();
        state.evict_expired(now);
        let index = state.cached.iter().position(|cached| cached.id == token.listing);
        let found = index.filter(|_| token.member == self.me);
        let Some(mut cached) = found.and_then(|index| state.cached.remove(index)) else {
            return Err(snapshot_gone());
        };
        cached.used_at = now;
        let listing = Arc::clone(&cached.listing);
        state.cached.push_back(cached);
        Ok(listing)
    }

    /// Drops expired listings to release their views.
    pub(crate) fn sweep(&self) {
        self.state.lock().evict_expired(Instant::now());
    }
}

impl State {
    fn evict_expired(&mut self, now: Instant) {
        self.cached.retain(|cached| {
            now.saturating_duration_since(cached.used_at) < IDLE_TIMEOUT
                && now.saturating_duration_since(cached.created_at) < AGE_MAX
        });
    }
}

/// The error that tells the client to restart a listing.
pub(crate) fn snapshot_gone() -> Status {
    let text = "the listing's snapshot has expired; restart from the first page";
    status(Code::Aborted, Reason::SnapshotGone, text, &[])
}

#[cfg(test)]
mod tests {

    use coffer_model::id::ClusterId;

    use super::*;
    use crate::storage::store::Store;

    const ME: MemberId = MemberId::from_u64(7);

    fn listing(store: &Arc<Store>, number: u8) -> Arc<Listing> {
        Arc::new(Listing {
            view: Arc::new(View::of(store)),
            revision: number.into(),
            principal: PrincipalId::from_bytes([number; 16]),
            directory: InodeId::from_bytes([1; 16]),
            want: Want::default(),
            deleted: false,
            at: 0,
        })
    }

    #[test]
    fn listings_are_evicted_by_count_and_age() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), &ClusterId::from_bytes([1; 32]), ME).unwrap();
        let listings = Listings::new(ME, u64::MAX);
        let after = NameTag::from_bytes([3; 32]);
        let start = Instant::now();
        let at = |secs| start + Duration::from_secs(secs);

        let first = listings.keep_at(listing(&store, 0), after, at(0));
        let tokens: Vec<Token> =
            (1..32).map(|number| listings.keep_at(listing(&store, number), after, at(0))).collect();
        assert_eq!(listings.find_at(&first, at(1)).unwrap().revision, 0);
        // Evicts the least recently used listing, which is now the second.
        listings.keep_at(listing(&store, 32), after, at(1));
        assert_eq!(listings.find_at(&tokens[0], at(1)).unwrap_err().code(), Code::Aborted);
        assert_eq!(listings.find_at(&tokens[1], at(1)).unwrap().revision, 2);
        // A listing expires after a minute without use.
        listings.find_at(&first, at(50)).unwrap();
        assert_eq!(listings.find_at(&tokens[1], at(61)).unwrap_err().code(), Code::Aborted);
        // A listing in use still expires at its maximum age.
        for secs in (100..600).step_by(50) {
            listings.find_at(&first, at(secs)).unwrap();
        }
        assert_eq!(listings.find_at(&first, at(600)).unwrap_err().code(), Code::Aborted);
    }

    #[test]
    fn only_canonical_tokens_parse() {
        let token = Token { member: ME, listing: 5, after: NameTag::from_bytes([0xab; 32]) };
        let text = token.to_string();
        assert_eq!(Token::parse(&text).unwrap(), token);
        let tag = "ab".repeat(32);
        for malformed in [
            String::new(),
            text.to_uppercase(),
            text.replacen("1.", "2.", 1),
            format!("{text}.0"),
            format!("1.7.5.{tag}"),
            format!("1.+000000000000007.0000000000000005.{tag}"),
        ] {
            assert_eq!(
                Token::parse(&malformed).unwrap_err().code(),
                Code::InvalidArgument,
                "{malformed}"
            );
        }
    }
}
