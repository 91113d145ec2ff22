//! Tracks the signed answers (claims) that await a cross-check. Log heads and writes stay until a second member
//! confirms them. Of the other answers, a round checks a random sample, and all that arrived while a [`super::Guard`]
//! existed.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use coffer_crypto::random::random_bytes;
use coffer_model::answer::SignedStatement;
use coffer_model::check::{Claim, Subject, WRITES_PER_CHECK};
use coffer_model::id::MemberId;
use coffer_model::session::CertificateHash;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::local::known_log::{ClaimId, KnownLog, id_of};
use crate::local::state_dir::{Stamp, open_lock};
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;

/// A cross-check round samples one answer in [`SAMPLE_EVERY`], but at least this many.
const SAMPLE_MIN: usize = 8;
const SAMPLE_EVERY: usize = 100;
/// Maximum answers kept for sampling. A round starts at half this number.
const ANSWERS_MAX: usize = 2048;
/// Before a step that handles keys, this many of the latest answers are checked even without a guard.
const RECENT: usize = 32;
/// While a guard exists, the caller waits for a cross-check after this many answers.
const GUARDED_BATCH: usize = 64;
/// How long an answer can be cross-checked. Members retain past snapshots for a minute.
const CHECKABLE_FOR: Duration = Duration::from_secs(45);

/// When a request was sent, by both clocks, because the monotonic one stops during suspend.
#[derive(Clone, Copy)]
pub(super) struct Sent(Instant, SystemTime);

impl Sent {
    pub(super) fn now() -> Self {
        Self(Instant::now(), SystemTime::now())
    }

    pub(super) fn ms_ago(&self) -> u64 {
        let ago = self.0.elapsed().max(self.1.elapsed().unwrap_or_default());
        ago.as_millis().try_into().unwrap_or(u64::MAX)
    }
}

/// A signed answer that awaits a cross-check.
#[derive(Clone)]
pub(super) struct Item {
    pub(super) claim: Claim,
    /// When the request was sent; `None` if the answer need not be current.
    pub(super) sent: Option<Sent>,
    pub(super) is_guarded: bool,
    arrived: Instant,
}

impl Item {
    pub(super) fn new(claim: Claim) -> Self {
        Self { claim, sent: None, is_guarded: false, arrived: Instant::now() }
    }

    pub(super) fn sent_at(self, sent: Option<Sent>) -> Self {
        Self { sent, ..self }
    }
}

/// The cross-check failures of guarded answers since the oldest guard was created.
#[derive(Clone, Default)]
pub(super) struct GuardStatus {
    /// An answer was contradicted, and no member confirmed it.
    pub(super) refuted: Option<ClientError>,
    /// An answer became too old to check.
    pub(super) is_lost: bool,
    /// An answer was not confirmed by every other member.
    pub(super) is_partial: bool,
}

#[derive(Default)]
pub(super) struct Ledger {
    log: KnownLog,
    /// The statement with the longest log, and whether it is unconfirmed and not yet in `log`.
    latest: Option<(SignedStatement, bool)>,
    answers: VecDeque<Item>,
    guarded: Vec<Item>,
    guarded_since_round: usize,
    pub(super) guards: usize,
    /// The number of guards that require every member's confirmation.
    pub(super) unanimous_guards: usize,
    pub(super) guard_status: GuardStatus,
    /// The first contradiction not yet reported to the user.
    pub(super) alarm: Option<ClientError>,
    /// Persistent contradictions that this process has already reported, with their errors.
    pub(super) raised: Vec<(ClaimId, ClientError)>,
    /// A member that gave a false answer. Later calls go to another.
    pub(super) avoided: Option<MemberId>,
    /// The members that did not answer the last check in time.
    pub(super) unresponsive: BTreeSet<MemberId>,
    file: Option<File>,
}

struct File {
    path: PathBuf,
    stamp: Stamp,
    /// The file's content when it was last read or written.
    stored: KnownLog,
}

impl Ledger {
    pub(super) fn load(path: Option<PathBuf>) -> Result<Self, ClientError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let log = KnownLog::read(&path)?;
        let file = Some(File { path, stamp: Stamp::default(), stored: log.clone() });
        let mut ledger = Self { log, file, ..Self::default() };
        ledger.find_latest();
        Ok(ledger)
    }

    pub(super) fn latest(&self) -> Option<SignedStatement> {
        self.latest.as_ref().map(|(signed, _)| signed.clone())
    }

    fn find_latest(&mut self) {
        self.latest = self.log.latest().map(|signed| (signed.clone(), false));
    }

    /// Replaces the pending log head with the newer one in `latest`, if that is not yet stored.
    fn store_latest(&mut self) {
        let Some((signed, is_new @ true)) = &mut self.latest else { return };
        *is_new = false;
        let replaced = self.log.latest().map(|known| (known.request, 0));
        let claim = Claim { signed: signed.clone(), subject: Subject::Head };
        self.log.push(claim, wall_clock_ms());
        self.log.pending.retain(|claim| Some(id_of(claim)) != replaced);
    }

    pub(super) fn log(&mut self) -> KnownLog {
        self.store_latest();
        self.log.clone()
    }

    /// Records a log head that extends the previous [`Self::latest`].
    pub(super) fn advance(&mut self, signed: &SignedStatement, is_confirmed: bool) {
        if self.latest.as_ref().is_none_or(|(known, _)| known.head.size < signed.head.size) {
            self.latest = Some((signed.clone(), !is_confirmed));
        }
        if is_confirmed {
            self.log.confirm(signed);
            self.log.pending.clear();
        }
    }

    pub(super) fn add_write(&mut self, claim: Claim) {
        self.log.push(claim, wall_clock_ms());
    }

    /// Queues an answer. Returns whether the caller must wait for a round.
    pub(super) fn add_answer(&mut self, claim: Claim, sent: Option<Sent>) -> bool {
        let item = Item { sent, is_guarded: self.guards > 0, ..Item::new(claim) };
        if item.is_guarded {
            self.guarded.push(item);
            self.guarded_since_round += 1;
        } else if item.claim.subject != Subject::Head {
            self.answers.push_back(item);
            if self.answers.len() > ANSWERS_MAX {
                self.answers.pop_front();
            }
        }
        self.guarded_since_round >= GUARDED_BATCH
    }

    /// Whether enough claims are queued to start a cross-check round early.
    pub(super) fn is_full(&self) -> bool {
        self.answers.len() == ANSWERS_MAX / 2 || self.log.pending.len() == WRITES_PER_CHECK
    }

    pub(super) fn has_guarded(&self) -> bool {
        !self.guarded.is_empty()
    }

    /// Releases a guard. After the last one, unchecked answers return to ordinary sampling.
    pub(super) fn release(&mut self, needs_all: bool) {
        self.guards -= 1;
        self.unanimous_guards -= usize::from(needs_all);
        if self.guards == 0 {
            let unchecked =
                self.guarded.drain(..).filter(|item| item.claim.subject != Subject::Head);
            self.answers.extend(unchecked.map(|item| Item { is_guarded: false, ..item }));
            self.answers.drain(..self.answers.len().saturating_sub(ANSWERS_MAX));
            (self.guard_status, self.guarded_since_round) = (GuardStatus::default(), 0);
        }
    }

    /// Selects the claims for the next cross-check round. `recent` adds the latest answers to the sample.
    pub(super) fn select(&mut self, session: Option<CertificateHash>, recent: bool) -> Vec<Item> {
        self.store_latest();
        self.guarded_since_round = 0;
        let is_of_session = |item: &Item| match &item.claim.subject {
            Subject::Read { request, .. } => request.session == session,
            Subject::Head | Subject::Write => true,
        };
        let is_fresh = |item: &Item| item.arrived.elapsed() < CHECKABLE_FOR;
        let previous_len = self.guarded.len();
        self.guarded.retain(is_fresh);
        self.guard_status.is_lost |= self.guarded.len() < previous_len;
        let is_open = |claim: &&Claim| self.raised.iter().all(|(id, _)| *id != id_of(claim));
        let pending = self.log.pending.iter().filter(is_open);
        let mut items: Vec<Item> = pending.cloned().map(Item::new).collect();
        items.extend(self.guarded.iter().filter(|item| is_of_session(item)).cloned());
        // A round without a session cannot repeat reads, and leaves them for the next.
        if session.is_some() {
            let mut answers = Vec::from(std::mem::take(&mut self.answers));
            answers.retain(|item| is_fresh(item) && is_of_session(item));
            if recent {
                items.extend(answers.split_off(answers.len().saturating_sub(RECENT)));
            }
            for _ in 0..SAMPLE_MIN.max(answers.len() / SAMPLE_EVERY).min(answers.len()) {
                let random = usize::from_le_bytes(random_bytes());
                items.push(answers.swap_remove(random % answers.len()));
            }
        }
        items
    }

    /// Removes the claims that a second member has confirmed.
    pub(super) fn confirm(&mut self, confirmed: &[&Item]) {
        let ids: BTreeSet<ClaimId> = confirmed.iter().map(|item| id_of(&item.claim)).collect();
        // Only a pending head is known to extend the confirmed one.
        let heads = self
            .log
            .pending
            .iter()
            .filter(|it| it.subject == Subject::Head && ids.contains(&id_of(it)));
        if let Some(head) = heads.max_by_key(|head| head.size()).cloned() {
            self.log.confirm(&head.signed);
        }
        let previous_len = self.log.pending.len();
        self.log.pending.retain(|claim| !ids.contains(&id_of(claim)));
        self.guarded.retain(|item| !ids.contains(&id_of(&item.claim)));
        let has_lost_write = !self.raised.is_empty();
        if self.log.pending.len() < previous_len && !has_lost_write {
            self.log.pending_since_ms = wall_clock_ms();
        }
    }

    /// Handles a claim that was contradicted and not confirmed. If it was an unconfirmed log head, returns the revision
    /// above which watermarks must be discarded. A missing write or a contradicted confirmed head is kept until the
    /// user dismisses it.
    pub(super) fn refute(&mut self, item: &Item, error: &ClientError) -> Option<u64> {
        let id = id_of(&item.claim);
        self.guarded.retain(|other| id_of(&other.claim) != id);
        if item.is_guarded {
            self.guard_status.refuted.get_or_insert_with(|| error.clone());
        }
        let is_confirmed = self.log.confirmed.as_ref() == Some(&item.claim.signed);
        match item.claim.subject {
            Subject::Write => self.raised.push((id, error.clone())),
            Subject::Head if is_confirmed => self.raised.push((id, error.clone())),
            Subject::Head if self.log.pending.iter().any(|claim| id_of(claim) == id) => {
                self.log.pending.retain(|claim| claim.subject != Subject::Head);
                self.find_latest();
                return Some(self.log.confirmed.as_ref().map_or(0, |it| it.head.size));
            }
            Subject::Head | Subject::Read { .. } => {}
        }
        None
    }
}

/// Merges the ledger with its file, and with `write` saves it. The ledger is not locked while the disk is used.
pub(super) fn sync_file(ledger: &Mutex<Ledger>, write: bool) -> Result<(), ClientError> {
    let lock = || ledger.lock();
    let path = {
        let mut ledger = lock();
        ledger.store_latest();
        let Ledger { log, file: Some(file), .. } = &mut *ledger else { return Ok(()) };
        let is_due = if write { *log != file.stored } else { file.stamp.has_changed(&file.path) };
        if !is_due {
            return Ok(());
        }
        file.path.clone()
    };
    let lock_path = path.with_extension("lock");
    let file_lock = open_lock(&lock_path)?;
    file_lock.lock().map_err(|error| ClientError::local("lock", &lock_path, error))?;
    let stored = KnownLog::read(&path)?;
    let merged = {
        let mut ledger = lock();
        ledger.store_latest();
        let Ledger { log, file: Some(file), .. } = &mut *ledger else { return Ok(()) };
        log.merge(&stored, &file.stored.ids());
        file.stored = stored;
        ledger.find_latest();
        ledger.log.clone()
    };
    if write {
        merged.write(&path)?;
        lock().file.iter_mut().for_each(|file| file.stored = merged.clone());
    }
    Ok(())
}
