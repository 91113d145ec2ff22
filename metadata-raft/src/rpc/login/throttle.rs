//! Login rate limiting. Each first login step or keyring fetch counts as one password guess.
//!
//! Guesses are limited per name, per network, and per pair of both. An attacker can thus neither lock a user out from
//! another network nor try one password on all users. On a network from which the user has logged in before, only the
//! limit for the pair applies.
//!
//! The leader counts. Followers poll its counts, so that the limits survive a change of leader.

use std::net::IpAddr;
use std::time::Duration;

use coffer_model::hash::Hash;
use coffer_model::name::UserName;
use coffer_proto::internal as pb;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::caller::Network;
use coffer_service::grpc::status::{Reason, status_with_retry};
use parking_lot::Mutex;
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::context::MemberContext;

/// Guesses per minute for one name from one network.
const PAIR_MAX: u16 = 10;
/// Guesses per minute for one name from all networks.
const NAME_MAX: u16 = 30;
/// Guesses per minute from one network for all names.
const NETWORK_MAX: u16 = 100;
const MINUTE_MS: u64 = 60_000;
/// Buckets per table. Keys are mapped by a keyed hash, so tables never grow and entries cannot be evicted. A collision
/// only shares a limit.
const BUCKETS: usize = 1 << 16;
/// How often followers poll the leader's counts.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The buckets in which a guess is counted.
struct Buckets {
    pair: usize,
    name: usize,
    network: usize,
    /// Non-zero fingerprint of the user and network, which detects bucket collisions in the `familiar` table.
    fingerprint: u16,
}

/// The current minute's guess counts, and the networks from which users have logged in.
pub(crate) struct LoginThrottle {
    key: Hash,
    counts: Mutex<Counts>,
}

struct Counts {
    /// Minutes since the Unix epoch.
    minute: u64,
    shares: Vec<u16>,
    names: Vec<u16>,
    networks: Vec<u16>,
    /// Per bucket, the fingerprint of the last user and network to log in; zero if none.
    familiar: Vec<u16>,
}

impl LoginThrottle {
    /// `key` is a secret shared by all members.
    pub(crate) fn new(key: Hash) -> Self {
        let table = || vec![0; BUCKETS];
        let counts = Counts {
            minute: 0,
            shares: table(),
            names: table(),
            networks: table(),
            familiar: table(),
        };
        Self { key, counts: Mutex::new(counts) }
    }

    /// Counts a guess, or fails if a limit is reached.
    pub(crate) fn count(
        &self,
        name: &UserName,
        from: Option<IpAddr>,
        now_ms: u64,
    ) -> Result<(), Status> {
        let buckets = self.buckets(name, from);
        let mut counts = self.counts.lock();
        counts.roll_over(now_ms / MINUTE_MS);
        let is_familiar = counts.familiar[buckets.pair] == buckets.fingerprint;
        let rejection = if counts.shares[buckets.pair] >= PAIR_MAX {
            Some("too many attempts for this name; wait a minute")
        } else if is_familiar {
            None
        } else if counts.names[buckets.name] >= NAME_MAX {
            Some("too many attempts for this name across all networks; wait a minute")
        } else if counts.networks[buckets.network] >= NETWORK_MAX {
            Some("too many attempts from this network; wait a minute")
        } else {
            None
        };
        if let Some(text) = rejection {
            let retry_after = Duration::from_millis(MINUTE_MS - now_ms % MINUTE_MS);
            let (code, reason) = (Code::ResourceExhausted, Reason::TooManyAttempts);
            return Err(status_with_retry(code, reason, text, &[], retry_after));
        }
        for count in counts.of(&buckets) {
            *count = count.saturating_add(1);
        }
        Ok(())
    }

    /// Refunds a guess after a successful login, and records that the user has logged in from this network.
    pub(crate) fn refund(&self, name: &UserName, from: Option<IpAddr>) {
        let buckets = self.buckets(name, from);
        let mut counts = self.counts.lock();
        for count in counts.of(&buckets) {
            *count = count.saturating_sub(1);
        }
        counts.familiar[buckets.pair] = buckets.fingerprint;
    }

    pub(crate) fn export(&self) -> pb::GetGuessesResponse {
        let counts = self.counts.lock();
        pb::GetGuessesResponse {
            minute: counts.minute,
            shares: sparse(&counts.shares),
            names: sparse(&counts.names),
            networks: sparse(&counts.networks),
            familiar: sparse(&counts.familiar),
        }
    }

    pub(crate) fn merge(&self, response: &pb::GetGuessesResponse) {
        let mut counts = self.counts.lock();
        for (bucket, fingerprint) in dense(&response.familiar) {
            counts.familiar[bucket] = fingerprint;
        }
        if response.minute < counts.minute {
            return;
        }
        counts.roll_over(response.minute);
        for (bucket, count) in dense(&response.shares) {
            counts.shares[bucket] = counts.shares[bucket].max(count);
        }
        for (bucket, count) in dense(&response.names) {
            counts.names[bucket] = counts.names[bucket].max(count);
        }
        for (bucket, count) in dense(&response.networks) {
            counts.networks[bucket] = counts.networks[bucket].max(count);
        }
    }

    /// Polls the leader's counts while this member is a follower.
    pub(crate) async fn follow(&self, context: MemberContext, stop: CancellationToken) {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticker.tick() => {}
            }
            let Some(leader) = context.other_leader() else { continue };
            let Some(channel) = context.channels.calls(leader) else { continue };
            let mut client = MemberServiceClient::new(channel);
            let answer = catch_decode_panic(client.get_guesses(pb::GetGuessesRequest {}));
            // Older releases lack this RPC; a new leader then starts from zero.
            if let Ok(Ok(response)) = timeout(POLL_TIMEOUT, answer).await {
                self.merge(response.get_ref());
            }
        }
    }

    /// The hashed form of a name for the audit log. Unknown names may be mistyped passwords.
    pub(crate) fn hidden(&self, name: &UserName) -> String {
        let named = [self.key.as_bytes().as_slice(), name.as_str().as_bytes()].concat();
        let hash = Hash::of("coffer/v1/member/audit-name", &named).to_string();
        format!("name {}", &hash[..16])
    }

    fn buckets(&self, name: &UserName, from: Option<IpAddr>) -> Buckets {
        let network = from.map(|from| Network::around(from).to_string()).unwrap_or_default();
        let hash = |what: &str| {
            let counted = [self.key.as_bytes().as_slice(), what.as_bytes()].concat();
            *Hash::of("coffer/v1/member/guess", &counted).as_bytes()
        };
        let bucket = |hash: &[u8; 32]| usize::from(u16::from_le_bytes([hash[0], hash[1]]));
        // The separator is unambiguous: names and networks contain no spaces.
        let pair = hash(&format!("{name} {network}"));
        Buckets {
            pair: bucket(&pair),
            name: bucket(&hash(name.as_str())),
            network: bucket(&hash(&format!(" {network}"))),
            fingerprint: u16::from_le_bytes([pair[2], pair[3]]).max(1),
        }
    }
}

impl Counts {
    /// Resets the counts when the minute changes.
    fn roll_over(&mut self, minute: u64) {
        if self.minute != minute {
            self.minute = minute;
            for table in [&mut self.shares, &mut self.names, &mut self.networks] {
                table.fill(0);
            }
        }
    }

    fn of(&mut self, buckets: &Buckets) -> [&mut u16; 3] {
        [
            &mut self.shares[buckets.pair],
            &mut self.names[buckets.name],
            &mut self.networks[buckets.network],
        ]
    }
}

/// Encodes the non-zero buckets as alternating indices and values.
fn sparse(table: &[u16]) -> Vec<u32> {
    let filled = (0u32..).zip(table).filter(|(_, value)| **value != 0);
    filled.flat_map(|(bucket, value)| [bucket, u32::from(*value)]).collect()
}

/// Decodes the output of [`sparse`], skipping out-of-range pairs.
fn dense(response: &[u32]) -> impl Iterator<Item = (usize, u16)> {
    response.chunks_exact(2).filter_map(|pair| {
        let bucket = usize::try_from(pair[0]).ok().filter(|bucket| *bucket < BUCKETS)?;
        Some((bucket, u16::try_from(pair[1]).ok()?))
    })
}

#[cfg(test)]
mod tests {

    use coffer_service::grpc::status::retry_delay;

    use super::*;

    /// The start of a minute.
    const NOW: u64 = 1_000 * MINUTE_MS;

    fn throttle() -> LoginThrottle {
        LoginThrottle::new(Hash::from_bytes([7; 32]))
    }

    fn name(text: &str) -> UserName {
        text.parse().unwrap()
    }

    fn from(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    /// How many of `tries` guesses are allowed.
    fn allowed(
        throttle: &LoginThrottle,
        name: &UserName,
        from: Option<IpAddr>,
        tries: usize,
    ) -> usize {
        (0..tries).filter(|_| throttle.count(name, from, NOW).is_ok()).count()
    }

    #[test]
    fn only_failed_logins_count_towards_limit() {
        let (throttle, alice, home) = (throttle(), name("alice"), from("192.0.2.1"));
        for _ in 0..100 {
            throttle.count(&alice, home, NOW).unwrap();
            throttle.refund(&alice, home);
        }
        assert_eq!(allowed(&throttle, &alice, home, 20), usize::from(PAIR_MAX));
        let rejection = throttle.count(&alice, home, NOW + 3_000).unwrap_err();
        assert_eq!(rejection.code(), Code::ResourceExhausted);
        assert_eq!(retry_delay(&rejection), Some(Duration::from_secs(57)));
        throttle.count(&alice, home, NOW + MINUTE_MS).unwrap();
    }

    /// Attackers cannot lock a user out by name alone, and together get only a few guesses.
    #[test]
    fn attackers_cannot_lock_out_user() {
        let (throttle, alice) = (throttle(), name("alice"));
        let (home, new_network) = (from("192.0.2.1"), from("2001:db8::1"));
        throttle.count(&alice, home, NOW).unwrap();
        throttle.refund(&alice, home);
        assert_eq!(allowed(&throttle, &alice, from("198.51.100.1"), 50), usize::from(PAIR_MAX));
        // One attacker does not block a login from a new network, and no number of them blocks one from a previously
        // used network.
        throttle.count(&alice, new_network, NOW).unwrap();
        let attackers = (0..100).map(|index| from(&format!("10.0.{index}.1")));
        let sum: usize = attackers.map(|from| allowed(&throttle, &alice, from, 20)).sum();
        assert!(sum < usize::from(NAME_MAX), "{sum} guesses");
        throttle.count(&alice, new_network, NOW).unwrap_err();
        throttle.count(&alice, home, NOW).unwrap();
    }

    /// One network cannot collect all users' keyrings.
    #[test]
    fn network_limit_bounds_name_enumeration() {
        let (throttle, bob) = (throttle(), name("bob"));
        throttle.count(&bob, from("198.51.100.9"), NOW).unwrap();
        throttle.refund(&bob, from("198.51.100.9"));
        let tried = (0..10_000).map(|number| name(&format!("user-{number}")));
        let answered =
            tried.filter(|name| throttle.count(name, from("198.51.100.1"), NOW).is_ok()).count();
        assert_eq!(answered, usize::from(NETWORK_MAX));
        throttle.count(&name("carol"), from("192.0.2.1"), NOW).unwrap();
        // A user who has logged in from that network before is unaffected.
        throttle.count(&bob, from("198.51.100.9"), NOW).unwrap();
    }

    #[test]
    fn counts_survive_leader_change() {
        let (leader, next, alice) = (throttle(), throttle(), name("alice"));
        let (home, attacker) = (from("192.0.2.1"), from("198.51.100.1"));
        leader.count(&alice, home, NOW).unwrap();
        leader.refund(&alice, home);
        assert_eq!(allowed(&leader, &alice, attacker, 20), usize::from(PAIR_MAX));
        next.merge(&leader.export());
        assert_eq!(allowed(&next, &alice, attacker, 20), 0);
        let attackers = (0..100).map(|index| from(&format!("10.0.{index}.1")));
        let sum: usize = attackers.map(|from| allowed(&next, &alice, from, 20)).sum();
        assert_eq!(sum, usize::from(NAME_MAX - PAIR_MAX));
        next.count(&alice, home, NOW).unwrap();
        // Out-of-range values are ignored.
        let wrong = vec![u32::MAX, 1, 3, u32::MAX, 5];
        next.merge(&pb::GetGuessesResponse {
            minute: u64::MAX,
            shares: wrong,
            ..Default::default()
        });
    }
}
