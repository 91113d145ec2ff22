//! A log head as a C2SP `tlog-checkpoint` in a `signed-note`, which standard witnesses can verify.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest, Sha256};

use crate::answer::LogHead;
use crate::id::ClusterId;
use crate::merkle::TreeHash;
use crate::signing::{BadSignature, Domain, PublicKey, Signature, Signer, signed_bytes};

/// The signature type of Ed25519 in a signed note.
const ED25519: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    pub cluster: ClusterId,
    pub head: LogHead,
}

impl Checkpoint {
    /// The name of the log, which is also the name of every member's key.
    pub fn origin(&self) -> String {
        format!("coffer/{}/{}", self.cluster, self.head.timeline)
    }

    /// The note's text after the prefix that [`Domain::Checkpoint`] supplies.
    fn text_after_prefix(&self) -> String {
        let LogHead { timeline, size, root } = self.head;
        format!("{timeline}\n{size}\n{}\n", STANDARD.encode(root))
    }

    /// Signs the note's text.
    pub fn sign(&self, key: &impl Signer) -> Signature {
        key.sign(Domain::Checkpoint, &self.cluster, self.text_after_prefix().as_bytes())
    }

    /// Checks a signature on the note's text.
    pub fn verify(&self, key: &PublicKey, signature: &Signature) -> Result<(), BadSignature> {
        key.verify(
            Domain::Checkpoint,
            &self.cluster,
            self.text_after_prefix().as_bytes(),
            signature,
        )
    }

    /// Formats the checkpoint and its signatures as a signed note.
    pub fn note(&self, signatures: &[(PublicKey, Signature)]) -> String {
        let text =
            signed_bytes(Domain::Checkpoint, &self.cluster, self.text_after_prefix().as_bytes());
        let lines = signatures.iter().map(|(key, signature)| {
            let signature = [&self.key_id(key)[..], signature.as_bytes()].concat();
            format!("\u{2014} {} {}\n", self.origin(), STANDARD.encode(signature))
        });
        let start = format!("{}\n", String::from_utf8_lossy(&text));
        std::iter::once(start).chain(lines).collect()
    }

    /// A member's key in the form that `note.NewVerifier` reads.
    pub fn verifier_key(&self, key: &PublicKey) -> String {
        let type_and_key = [&[ED25519][..], key.as_bytes()].concat();
        let id = u32::from_be_bytes(self.key_id(key));
        format!("{}+{id:08x}+{}", self.origin(), STANDARD.encode(type_and_key))
    }

    fn key_id(&self, key: &PublicKey) -> [u8; 4] {
        let hash = Sha256::new()
            .chain_update(self.origin())
            .chain_update([b'\n', ED25519])
            .chain_update(key.as_bytes())
            .finalize();
        [hash[0], hash[1], hash[2], hash[3]]
    }
}

/// The body of a `tlog-witness` request that advances a witness from the log size `old_size`.
pub fn witness_request(old_size: u64, proof: &[TreeHash], note: &str) -> String {
    let proof: String = proof.iter().map(|hash| STANDARD.encode(hash) + "\n").collect();
    format!("old {old_size}\n{proof}\n{note}")
}
