//! Ransomware detection in the user's own session. Servers see no content, so only the client can tell that readable
//! files are being replaced with encrypted ones. It warns and reports, but blocks nothing.

use coffer_proto::v1 as pb;

use crate::history::past::Moment;
use crate::session::Session;
use crate::session::bursts::RansomwareWarning;
use crate::util::boxed;

/// Only the start of a file is examined.
const SAMPLE_BYTES: usize = 4096;
/// Shorter content is too small for the chi-squared test.
const SAMPLE_BYTES_MIN: usize = 128;
/// The chi-squared statistic of random bytes has mean 255 and standard deviation 23. That of text or Base64 exceeds 600.
const CHI_SQUARED_MAX: usize = 400;
/// Minimum number of sampled files that must have been unencrypted before the overwrite.
const READABLE_MIN: usize = 3;

/// Compressed formats look random too. These are the offsets and signatures of the common ones.
const SIGNATURES: [(usize, &[u8]); 24] = [
    (0, b"PK\x03\x04"),
    (0, b"\x1f\x8b\x08"),
    (0, b"\x28\xb5\x2f\xfd"),
    (0, b"\xfd7zXZ"),
    (0, b"BZh"),
    (0, b"7z\xbc\xaf"),
    (0, b"Rar!"),
    (0, b"\x04\x22\x4d\x18"),
    (0, b"\x78\x01"),
    (0, b"\x78\x9c"),
    (0, b"\x78\xda"),
    (0, b"PACK"),
    (0, b"%PDF"),
    (0, b"\xff\xd8\xff"),
    (0, b"\x89PNG"),
    (0, b"GIF8"),
    (0, b"RIFF"),
    (4, b"ftyp"),
    (0, b"\x1a\x45\xdf\xa3"),
    (0, b"OggS"),
    (0, b"fLaC"),
    (0, b"ID3"),
    (0, b"wOF"),
    (0, b"age-encryption.org"),
];

/// Whether content starts with random bytes and has no known file type.
pub(crate) fn looks_encrypted(content: &[u8]) -> bool {
    let sample = &content[..content.len().min(SAMPLE_BYTES)];
    if sample.len() < SAMPLE_BYTES_MIN
        || SIGNATURES.iter().any(|(offset, signature)| sample[*offset..].starts_with(signature))
    {
        return false;
    }
    let mut counts = [0_usize; 256];
    sample.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
    let squares: usize = counts.iter().map(|count| count * count).sum();
    squares * 256 / sample.len() - sample.len() <= CHI_SQUARED_MAX
}

impl Session {
    /// Finishes checking this session's recent changes. If they look like ransomware, returns a warning with
    /// instructions to undo them.
    #[boxed]
    pub async fn ransomware_warning(&self) -> Option<RansomwareWarning> {
        self.check_for_ransomware(true).await;
        self.bursts().warning()
    }

    pub(crate) async fn check_for_ransomware(&self, is_last: bool) {
        let Some(check) = self.bursts().take_check(is_last) else { return };
        for revision in check.revisions {
            if check.samples.is_empty()
                || Box::pin(self.readable_at(revision, &check.samples)).await >= READABLE_MIN
            {
                let (rule, files) = ("encrypted".to_owned(), self.bursts().confirm(revision));
                // A concurrent check may have reported these files.
                if files > 0 {
                    self.send_report(pb::ReportFindingRequest { rule, files, revision }).await;
                }
                return;
            }
        }
    }

    /// Counts the sample files that could be read and did not look encrypted at `revision`.
    async fn readable_at(&self, revision: u64, samples: &[String]) -> usize {
        let Ok(past_session) = self.as_of(Moment::Revision(revision)).await else { return 0 };
        let mut readable = 0;
        for path in samples.iter().filter_map(|path| path.parse().ok()) {
            let prefix = past_session.read_range(&path, None, 0, SAMPLE_BYTES as u64).await;
            readable += usize::from(prefix.is_ok_and(|prefix| !looks_encrypted(&prefix)));
        }
        readable
    }
}
