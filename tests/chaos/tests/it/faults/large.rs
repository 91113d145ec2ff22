//! Large files: bounded server memory, and cheap partial updates.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use coffer_chaos::Cluster;

const MIB: u64 = 1 << 20;
/// Memory limit of every process, regardless of the file size.
const MEMORY_MAX: u64 = 300 * MIB;
/// Far larger than any buffer, but small enough for every test run. `make big` tests 8 GiB.
const FILE_BYTES: u64 = 400 * MIB;

#[test]
fn large_file_has_bounded_memory_and_update_cost() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let path = work.join("file");
    let mut file = File::create(&path).unwrap();
    let mut block = vec![0u8; MIB as usize];
    for number in 0..FILE_BYTES / MIB {
        for (offset_in_block, byte) in block.iter_mut().enumerate() {
            *byte = (offset_in_block as u64).wrapping_mul(0x9E37_79B9 + number).to_be_bytes()[4];
        }
        file.write_all(&block).unwrap();
    }
    let text = path.to_str().unwrap();
    cluster.coffer("alice", &["put", text, "/alice/file"]).unwrap();

    // Overwriting 4 KiB sends one chunk and its path in the manifest.
    let (patch, tail) = (work.join("patch"), work.join("tail"));
    fs::write(&patch, [0xA5; 4096]).unwrap();
    fs::write(&tail, vec![0x5A; MIB as usize]).unwrap();
    let offset = FILE_BYTES / 2;
    let report = cluster
        .coffer(
            "alice",
            &[
                "put",
                "--offset",
                &offset.to_string(),
                patch.to_str().unwrap(),
                "/alice/file",
                "--json",
            ],
        )
        .unwrap();
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["chunks_sent"], 1, "{report}");
    assert!(report["slot_bytes_sent"].as_u64().unwrap() < 4096, "{report}");

    // Appending 1 MiB is similarly cheap.
    let report = cluster
        .coffer("alice", &["put", "--append", tail.to_str().unwrap(), "/alice/file", "--json"])
        .unwrap();
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert!(report["chunks_sent"].as_u64().unwrap() <= 2, "{report}");
    assert!(report["slot_bytes_sent"].as_u64().unwrap() < 4096, "{report}");

    file.write_all_at(&[0xA5; 4096], offset).unwrap();
    file.write_all_at(&vec![0x5A; MIB as usize], FILE_BYTES).unwrap();
    let downloaded = work.join("back");
    cluster.coffer("alice", &["get", "/alice/file", downloaded.to_str().unwrap()]).unwrap();
    let comparison =
        std::process::Command::new("cmp").arg(&path).arg(&downloaded).status().unwrap();
    assert!(comparison.success(), "the file that came back differs");
    for name in cluster.processes().unwrap() {
        let peak = cluster.peak_memory(&name).unwrap();
        assert!(peak < MEMORY_MAX, "{name} had {} MiB resident", peak / MIB);
    }
}
