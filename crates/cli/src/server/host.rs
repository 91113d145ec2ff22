//! Checks and settings of the machine that a server needs.

/// The store is compiled for instructions that processors have had since 2010; on an older one it would die in the
/// middle of its work.
pub(crate) fn processor_is_good_enough() -> anyhow::Result<()> {
    #[cfg(target_arch = "x86_64")]
    anyhow::ensure!(
        is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq"),
        "this CPU lacks SSE 4.2 or PCLMULQDQ, which coffer requires; use another machine"
    );
    Ok(())
}

/// Each of the many threads of a metadata member takes memory from the allocator in places of its own. Were those
/// huge pages, two thirds of what is resident would be zeroes that nobody ever touched.
pub(crate) fn without_huge_pages() {
    // Where the system does not know of them there are none.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Call this before any thread starts.
pub(crate) fn prepare(is_metadata_member: bool) -> anyhow::Result<()> {
    if is_metadata_member {
        without_huge_pages();
    }
    processor_is_good_enough()
}
