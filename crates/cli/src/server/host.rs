//! Host checks and process settings for the server roles.

/// The store is compiled for SSE 4.2 and PCLMULQDQ. Fail at startup on an older CPU, rather than crash later.
pub(crate) fn check_cpu_features() -> anyhow::Result<()> {
    #[cfg(target_arch = "x86_64")]
    anyhow::ensure!(
        is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq"),
        "this CPU lacks SSE 4.2 or PCLMULQDQ, which coffer requires; use another machine"
    );
    Ok(())
}

/// Disables transparent huge pages. Each of a metadata member's many threads has its own allocator arenas; with huge
/// pages, two thirds of resident memory would be untouched.
pub(crate) fn disable_huge_pages() {
    // An error means that the kernel does not support them.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Applies process settings and checks the CPU. Call this before any thread starts.
pub(crate) fn prepare(is_metadata_member: bool) -> anyhow::Result<()> {
    if is_metadata_member {
        disable_huge_pages();
    }
    check_cpu_features()
}
