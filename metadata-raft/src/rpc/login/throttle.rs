//! Counting guesses: first steps of logins, and keyrings that were fetched. Each lets whoever made it try one password.
//!
//! Everybody's guesses at a name are bounded, and so are those from one network, at a name and in all. So nobody
//! can lock a user out from elsewhere, nor try a password on everybody. From where a user has logged in before, only
//! that network's own share counts.
//!
//! The leader counts. The other members ask it for its counts, so that they hold when another one leads.

use std::net::IpAddr;
use std::time::Duration;

use coffer_model::hash::Hash;
use coffer_model::name::UserName;
use coffer_proto::internal as pb;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::contained;
use coffer_service::grpc::caller::Network;
use coffer_service::grpc::status::{Reason, status_with_retry};
use parking_lot::Mutex;
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::context::MemberContext;

/// Guesses at one name from one network within a minute.
const SHARE_MAX: u16 = 10;
/// Guesses at one name from all networks.
const NAME_MAX: u16 = 30;
/// Guesses from one network at all names.
const NETWORK_MAX: u16 = 100;
const MINUTE_MS: u64 = 60_000;
/// Places of each table. Who is counted has a place by a keyed hash, so the tables never grow and nobody can push
/// anybody out; two that share a place only have to wait for each other.
const PLACES: usize = 1 << 16;
/// How often members ask the leader for its counts.
const ASK_EVERY: Duration = Duration::from_secs(5);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a guess is counted.
struct Places {
    share: usize,
    name: usize,
    network: usize,
    /// Tells apart who shares a place in the table of familiar networks; never zero.
    mark: u16,
}

/// The guesses of this minute, and from which networks users have logged in.
pub(crate) struct Guesses {
    key: Hash,
    counts: Mutex<Counts>,
}

struct Counts {
    /// Since the Unix epoch.
    minute: u64,
    shares: Vec<u16>,
    names: Vec<u16>,
    networks: Vec<u16>,
    /// The mark of the user and network that logged in last of all that share the place; zero: nobody has.
    familiar: Vec<u16>,
}

impl Guesses {
    /// Nothing counted yet. All members have the same key, and nobody else has it.
    pub(crate) fn new(key: Hash) -> Self {
        let table = || vec![0; PLACES];
        let counts = Counts {
            minute: 0,
            shares: table(),
            names: table(),
            networks: table(),
            familiar: table(),
        };
        Self { key, counts: Mutex::new(counts) }
    }

    /// Counts a guess, or refuses it.
    pub(crate) fn count(
        &self,
        name: &UserName,
        from: Option<IpAddr>,
        now_ms: u64,
    ) -> Result<(), Status> {
        let at = self.places(name, from);
        let mut counts = self.counts.lock();
        counts.begin(now_ms / MINUTE_MS);
        let is_familiar = counts.familiar[at.share] == at.mark;
        let refused = if counts.shares[at.share] >= SHARE_MAX {
            Some("too many attempts for this name; wait a minute")
        } else if is_familiar {
            None
        } else if counts.names[at.name] >= NAME_MAX {
            Some("too many attempts for this name across all networks; wait a minute")
        } else if counts.networks[at.network] >= NETWORK_MAX {
            Some("too many attempts from this network; wait a minute")
        } else {
            None
        };
        if let Some(text) = refused {
            let left = Duration::from_millis(MINUTE_MS - now_ms % MINUTE_MS);
            let (code, reason) = (Code::ResourceExhausted, Reason::TooManyAttempts);
            return Err(status_with_retry(code, reason, text, &[], left));
        }
        for count in counts.of(&at) {
            *count = count.saturating_add(1);
        }
        Ok(())
    }

    /// The password was right: it was no guess.
    pub(crate) fn forgive(&self, name: &UserName, from: Option<IpAddr>) {
        let at = self.places(name, from);
        let mut counts = self.counts.lock();
        for count in counts.of(&at) {
            *count = count.saturating_sub(1);
        }
        counts.familiar[at.share] = at.mark;
    }

    /// What the other members are told.
    pub(crate) fn told(&self) -> pb::GetGuessesResponse {
        let counts = self.counts.lock();
        pb::GetGuessesResponse {
            minute: counts.minute,
            shares: sparse(&counts.shares),
            names: sparse(&counts.names),
            networks: sparse(&counts.networks),
            familiar: sparse(&counts.familiar),
        }
    }

    /// Takes over what the leader told.
    pub(crate) fn learn(&self, told: &pb::GetGuessesResponse) {
        let mut counts = self.counts.lock();
        for (place, mark) in dense(&told.familiar) {
            counts.familiar[place] = mark;
        }
        if told.minute < counts.minute {
            return;
        }
        counts.begin(told.minute);
        for (place, count) in dense(&told.shares) {
            counts.shares[place] = counts.shares[place].max(count);
        }
        for (place, count) in dense(&told.names) {
            counts.names[place] = counts.names[place].max(count);
        }
        for (place, count) in dense(&told.networks) {
            counts.networks[place] = counts.networks[place].max(count);
        }
    }

    /// Asks the leader for its counts, again and again, while another member leads.
    pub(crate) async fn follow(&self, context: MemberContext, stop: CancellationToken) {
        let mut turn = interval(ASK_EVERY);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = turn.tick() => {}
            }
            let Some(leader) = context.other_leader() else { continue };
            let Some(channel) = context.channels.calls(leader) else { continue };
            let mut client = MemberServiceClient::new(channel);
            let answer = contained(client.get_guesses(pb::GetGuessesRequest {}));
            // An older program does not know the question; then a new leader begins to count anew.
            if let Ok(Ok(told)) = timeout(ASK_TIMEOUT, answer).await {
                self.learn(told.get_ref());
            }
        }
    }

    /// What the audit log calls a name that nobody may have: people type passwords there.
    pub(crate) fn hidden(&self, name: &UserName) -> String {
        let named = [self.key.as_bytes().as_slice(), name.as_str().as_bytes()].concat();
        let hash = Hash::of("coffer/v1/member/audit-name", &named).to_string();
        format!("name {}", &hash[..16])
    }

    fn places(&self, name: &UserName, from: Option<IpAddr>) -> Places {
        let network = from.map(|from| Network::around(from).to_string()).unwrap_or_default();
        let hash = |what: &str| {
            let counted = [self.key.as_bytes().as_slice(), what.as_bytes()].concat();
            *Hash::of("coffer/v1/member/guess", &counted).as_bytes()
        };
        let place = |hash: &[u8; 32]| usize::from(u16::from_le_bytes([hash[0], hash[1]]));
        // Neither a name nor a network has a space in it.
        let share = hash(&format!("{name} {network}"));
        Places {
            share: place(&share),
            name: place(&hash(name.as_str())),
            network: place(&hash(&format!(" {network}"))),
            mark: u16::from_le_bytes([share[2], share[3]]).max(1),
        }
    }
}

impl Counts {
    /// Forgets the counts of another minute.
    fn begin(&mut self, minute: u64) {
        if self.minute != minute {
            self.minute = minute;
            for table in [&mut self.shares, &mut self.names, &mut self.networks] {
                table.fill(0);
            }
        }
    }

    fn of(&mut self, at: &Places) -> [&mut u16; 3] {
        [&mut self.shares[at.share], &mut self.names[at.name], &mut self.networks[at.network]]
    }
}

/// The places of a table that are not zero: place, value, place, value, and so on.
fn sparse(table: &[u16]) -> Vec<u32> {
    let filled = (0u32..).zip(table).filter(|(_, value)| **value != 0);
    filled.flat_map(|(place, value)| [place, u32::from(*value)]).collect()
}

/// The places and values of [`sparse`]; those that cannot be are left out.
fn dense(told: &[u32]) -> impl Iterator<Item = (usize, u16)> {
    told.chunks_exact(2).filter_map(|pair| {
        let place = usize::try_from(pair[0]).ok().filter(|place| *place < PLACES)?;
        Some((place, u16::try_from(pair[1]).ok()?))
    })
}

#[cfg(test)]
mod tests {

    use coffer_service::grpc::status::retry_delay;

    use super::*;

    /// A time at which a minute begins.
    const NOW: u64 = 1_000 * MINUTE_MS;

    fn guesses() -> Guesses {
        Guesses::new(Hash::from_bytes([7; 32]))
    }

    fn name(text: &str) -> UserName {
        text.parse().unwrap()
    }

    fn from(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    /// How many of `tries` guesses are let through.
    fn through(guesses: &Guesses, name: &UserName, from: Option<IpAddr>, tries: usize) -> usize {
        (0..tries).filter(|_| guesses.count(name, from, NOW).is_ok()).count()
    }

    #[test]
    fn guesses_are_bounded_and_a_right_password_is_none() {
        let (guesses, alice, home) = (guesses(), name("alice"), from("192.0.2.1"));
        for _ in 0..100 {
            guesses.count(&alice, home, NOW).unwrap();
            guesses.forgive(&alice, home);
        }
        assert_eq!(through(&guesses, &alice, home, 20), usize::from(SHARE_MAX));
        let refused = guesses.count(&alice, home, NOW + 3_000).unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert_eq!(retry_delay(&refused), Some(Duration::from_secs(57)));
        guesses.count(&alice, home, NOW + MINUTE_MS).unwrap();
    }

    /// Goal: strangers cannot lock a user out by the name alone, and all of them together get no more than a few
    /// guesses at it.
    #[test]
    fn strangers_lock_nobody_out() {
        let (guesses, alice) = (guesses(), name("alice"));
        let (home, away) = (from("192.0.2.1"), from("2001:db8::1"));
        guesses.count(&alice, home, NOW).unwrap();
        guesses.forgive(&alice, home);
        assert_eq!(through(&guesses, &alice, from("198.51.100.1"), 50), usize::from(SHARE_MAX));
        // From somewhere new she gets in beside one stranger, and from home beside any number.
        guesses.count(&alice, away, NOW).unwrap();
        let crowd = (0..100).map(|at| from(&format!("10.0.{at}.1")));
        let sum: usize = crowd.map(|from| through(&guesses, &alice, from, 20)).sum();
        assert!(sum < usize::from(NAME_MAX), "{sum} guesses");
        guesses.count(&alice, away, NOW).unwrap_err();
        guesses.count(&alice, home, NOW).unwrap();
    }

    /// Goal: nobody collects the keyrings of everybody.
    #[test]
    fn one_network_gets_few_names() {
        let (guesses, bob) = (guesses(), name("bob"));
        guesses.count(&bob, from("198.51.100.9"), NOW).unwrap();
        guesses.forgive(&bob, from("198.51.100.9"));
        let tried = (0..10_000).map(|number| name(&format!("user-{number}")));
        let answered =
            tried.filter(|name| guesses.count(name, from("198.51.100.1"), NOW).is_ok()).count();
        assert_eq!(answered, usize::from(NETWORK_MAX));
        guesses.count(&name("carol"), from("192.0.2.1"), NOW).unwrap();
        // His neighbour who has logged in from there before is not hindered.
        guesses.count(&bob, from("198.51.100.9"), NOW).unwrap();
    }

    #[test]
    fn the_next_leader_goes_on_counting() {
        let (leader, next, alice) = (guesses(), guesses(), name("alice"));
        let (home, stranger) = (from("192.0.2.1"), from("198.51.100.1"));
        leader.count(&alice, home, NOW).unwrap();
        leader.forgive(&alice, home);
        assert_eq!(through(&leader, &alice, stranger, 20), usize::from(SHARE_MAX));
        next.learn(&leader.told());
        assert_eq!(through(&next, &alice, stranger, 20), 0);
        let crowd = (0..100).map(|at| from(&format!("10.0.{at}.1")));
        let sum: usize = crowd.map(|from| through(&next, &alice, from, 20)).sum();
        assert_eq!(sum, usize::from(NAME_MAX - SHARE_MAX));
        next.count(&alice, home, NOW).unwrap();
        // What cannot be is passed over.
        let wrong = vec![u32::MAX, 1, 3, u32::MAX, 5];
        next.learn(&pb::GetGuessesResponse {
            minute: u64::MAX,
            shares: wrong,
            ..Default::default()
        });
    }
}
