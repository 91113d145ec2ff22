use std::os::unix::fs::PermissionsExt;

use super::*;

const CLUSTER_A: ClusterId = ClusterId::from_bytes([0xaa; 32]);
const CLUSTER_B: ClusterId = ClusterId::from_bytes([0xbb; 32]);

fn open(dir: &Path, cluster: Option<&ClusterId>) -> Result<ProcessIdentity, IdentityError> {
    ProcessIdentity::load_or_create(dir, "worker", cluster)
}

#[test]
fn identity_survives_reopen() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(ProcessIdentity::recorded(dir.path()), None);
    let (id, key) = {
        let identity = open(dir.path(), None).unwrap();
        assert_eq!(identity.cluster(), None);
        // The ID is readable while the volume is locked.
        assert_eq!(ProcessIdentity::recorded(dir.path()).as_ref(), Some(identity.process_id()));
        (*identity.id(), identity.public_key())
    };
    let reopened = open(dir.path(), None).unwrap();
    assert_eq!((*reopened.id(), reopened.public_key()), (id, key));
    assert_eq!(reopened.role(), "worker");
    let mode = fs::metadata(dir.path().join(FILE)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let other = tempfile::tempdir().unwrap();
    let other = open(other.path(), None).unwrap();
    assert_ne!((*other.id(), other.public_key()), (id, key));
}

#[test]
fn signature_binds_domain_and_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let identity = open(dir.path(), Some(&CLUSTER_A)).unwrap();
    let signature = identity.sign(Domain::Process, &CLUSTER_A, b"hello");
    let key = identity.public_key();
    key.verify(Domain::Process, &CLUSTER_A, b"hello", &signature).unwrap();
    key.verify(Domain::Process, &CLUSTER_B, b"hello", &signature).unwrap_err();
    key.verify(Domain::Receipt, &CLUSTER_A, b"hello", &signature).unwrap_err();
}

#[test]
fn cluster_binding_is_permanent() {
    let dir = tempfile::tempdir().unwrap();
    let id = {
        let identity = open(dir.path(), None).unwrap();
        identity.bind(&CLUSTER_A).unwrap();
        identity.bind(&CLUSTER_A).unwrap();
        let error = identity.bind(&CLUSTER_B).unwrap_err();
        assert!(
            matches!(
                error,
                IdentityError::ForeignVolume { expected: CLUSTER_B, found: CLUSTER_A, .. }
            ),
            "{error:?}"
        );
        *identity.id()
    };
    let error = open(dir.path(), Some(&CLUSTER_B)).unwrap_err();
    assert!(
        matches!(error, IdentityError::ForeignVolume { expected: CLUSTER_B, found: CLUSTER_A, .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("mount the correct volume"), "{error}");
    for cluster in [None, Some(&CLUSTER_A)] {
        let identity = open(dir.path(), cluster).unwrap();
        assert_eq!((identity.cluster(), *identity.id()), (Some(CLUSTER_A), id));
    }
}

#[test]
fn volume_lock_is_exclusive() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), None).unwrap();
    let error = open(dir.path(), None).unwrap_err();
    assert!(matches!(error, IdentityError::Locked { .. }), "{error:?}");
    drop(first);
    open(dir.path(), None).unwrap();
}

#[test]
fn wrong_role_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), None).unwrap());
    let error = ProcessIdentity::load_or_create(dir.path(), "keeper", None).unwrap_err();
    assert!(
        matches!(&error, IdentityError::WrongRole { expected, found, .. }
            if expected == "keeper" && found == "worker"),
        "{error:?}"
    );
    let error = ProcessIdentity::load_or_create(dir.path(), "Not A Role", None).unwrap_err();
    assert!(matches!(error, IdentityError::InvalidRole { .. }), "{error:?}");
}

/// Flips every byte and truncates at every length. Opening must fail and leave the file unchanged.
#[test]
fn corrupt_file_is_rejected_and_preserved() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), Some(&CLUSTER_A)).unwrap());
    let path = dir.path().join(FILE);
    let original = fs::read(&path).unwrap();
    assert_eq!(original.len(), FILE_BYTES);
    let flipped = (0..original.len()).map(|position| {
        let mut corrupted = original.clone();
        corrupted[position] ^= 0x10;
        corrupted
    });
    let truncated = (0..original.len()).map(|len| original[..len].to_vec());
    let longer = std::iter::once([&original[..], b"x"].concat());
    for corrupted in flipped.chain(truncated).chain(longer) {
        fs::write(&path, &corrupted).unwrap();
        let error = open(dir.path(), Some(&CLUSTER_A)).unwrap_err();
        assert!(
            matches!(error, IdentityError::Corrupt { .. } | IdentityError::UnknownVersion { .. }),
            "{error:?}"
        );
        assert_eq!(fs::read(&path).unwrap(), corrupted);
    }
    fs::write(&path, &original).unwrap();
    open(dir.path(), Some(&CLUSTER_A)).unwrap();
}

#[test]
fn leftover_temp_file_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let unfinished = dir.path().join(".identity.0000000000000001.unfinished");
    fs::write(&unfinished, b"half").unwrap();
    open(dir.path(), None).unwrap();
    assert!(!unfinished.exists());
}

/// Version 1 must stay readable.
#[test]
fn version_1_encoding_is_stable() {
    let record = Record {
        role: "worker".to_owned(),
        id: [1; 16],
        seed: Zeroizing::new([2; 32]),
        cluster: Some(ClusterId::from_bytes([3; 32])),
    };
    let bytes = record.encode();
    assert_eq!(&bytes[..20], b"COFFERID\x01\x00\x01\x06worker\x00\x00");
    assert_eq!(
        (&bytes[44..60], &bytes[60..92], &bytes[92..124]),
        (&[1; 16][..], &[2; 32][..], &[3; 32][..])
    );
    let decoded = Record::decode(Path::new("identity"), &bytes).unwrap();
    assert_eq!((decoded.role.as_str(), decoded.id, *decoded.seed), ("worker", [1; 16], [2; 32]));
    assert_eq!(decoded.cluster, record.cluster);
}

#[test]
fn debug_output_omits_secret() {
    let dir = tempfile::tempdir().unwrap();
    let identity = open(dir.path(), None).unwrap();
    let seed = fs::read(dir.path().join(FILE)).unwrap()[60..92].to_vec();
    let text = format!("{identity:?}");
    let hex: String = seed.iter().map(|byte| format!("{byte:02x}")).collect();
    assert!(!text.contains(&hex) && !text.contains(&format!("{seed:?}")), "{text}");
    assert!(text.contains("public_key"));
}
