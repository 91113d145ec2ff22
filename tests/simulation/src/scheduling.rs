//! Seeds tokio's own randomness: the branch that `select!` polls first, and the order in which a `watch` wakes its receivers.

use tokio::runtime::Builder;

/// A single-threaded runtime whose scheduling depends only on `seed`.
#[cfg_attr(not(tokio_unstable), expect(unused_variables))]
pub fn seeded_runtime(seed: u64) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.enable_all();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_branches(seed: u64) -> Vec<bool> {
        seeded_runtime(seed).build().unwrap().block_on(async {
            let mut taken = Vec::new();
            for _ in 0..64 {
                taken.push(tokio::select! { () = async {} => true, () = async {} => false });
            }
            taken
        })
    }

    #[test]
    #[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
    fn seed_determines_select_branch() {
        assert_eq!(selected_branches(1), selected_branches(1));
        assert_ne!(selected_branches(1), selected_branches(2));
    }
}
