//! The commands that Raft replicates, and their replies.

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::bundle::{Bundle, BundleRejection, Outcomes, Payloads, Submission};
use coffer_model::encoding::decode;
use coffer_model::id::ClusterId;
use coffer_model::log::SystemOp;
use coffer_model::signing::Verified;

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Command {
    System(SystemOp),
    /// An encoded [`Submission`] from a user.
    Submission(Vec<u8>),
}

/// A command that has been through the stateless checks: decoding, limits, hashes and signature. Preparing is expensive
/// and can run in parallel; applying is serial.
#[derive(Clone, Debug)]
pub enum Prepared {
    System(SystemOp),
    Submission(Box<(Verified<Bundle>, Payloads)>),
    /// A submission that is invalid in any state.
    Refused(BundleRejection),
}

impl Prepared {
    /// Runs the stateless checks. The result is the same on every replica.
    pub fn new(cluster: &ClusterId, command: Command) -> Self {
        match command {
            Command::System(op) => Self::System(op),
            Command::Submission(bytes) => match Self::submission(cluster, &bytes) {
                Ok(prepared) => prepared,
                Err(rejection) => Self::Refused(rejection),
            },
        }
    }

    fn submission(cluster: &ClusterId, bytes: &[u8]) -> Result<Self, BundleRejection> {
        if bytes.len() > coffer_model::bundle::SUBMISSION_BYTES_MAX {
            return Err(BundleRejection::Malformed("a submission has at most 4 MiB".to_owned()));
        }
        let submission: Submission = decode("submission", bytes)?;
        let bundle = submission.bundle.verify(cluster)?;
        let slots = &submission.payloads.slots;
        let in_order = slots.windows(2).all(|pair| pair[0].op < pair[1].op)
            && slots.last().is_none_or(|last| usize::from(last.op) < bundle.ops.len());
        if !in_order {
            let why = "changed slots come with ops of the bundle, once each and in their order";
            return Err(BundleRejection::Malformed(why.to_owned()));
        }
        Ok(Self::Submission(Box::new((bundle, submission.payloads))))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// A system op was applied or ignored.
    System,
    /// The bundle was applied, or is a retry that gets its original result. Also returned for a rejected registration,
    /// which changes nothing and is not logged.
    Bundle {
        outcomes: Outcomes,
        /// The log size after the bundle.
        revision: u64,
        /// Whether this is the stored result of an earlier attempt.
        repeated: bool,
    },
    /// The whole bundle was rejected. Nothing changed and nothing was logged.
    Refused(BundleRejection),
}
