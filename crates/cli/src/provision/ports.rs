//! Reserves free ports for servers that start shortly afterwards.

use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result};

/// Binds to `wanted`. For port 0, leaves a closed connection in `TIME_WAIT` on the chosen port. The kernel then does
/// not assign that port to anyone else for about a minute after the listener closes, but it can still be bound
/// explicitly.
pub(crate) fn reserve(wanted: SocketAddr) -> Result<TcpListener> {
    let listener = TcpListener::bind(wanted)
        .with_context(|| format!("cannot listen on {wanted}; choose another with --listen"))?;
    if wanted.port() == 0 {
        let client = TcpStream::connect(listener.local_addr()?)?;
        // The side that closes first enters `TIME_WAIT`.
        drop(listener.accept()?);
        drop(client);
    }
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters created concurrently must not share a port. After a reservation is released, many ephemeral binds never
    /// get its port, and an explicit bind still does.
    #[test]
    fn reserved_port_is_not_reassigned() {
        let ephemeral = SocketAddr::from(([127, 0, 0, 1], 0));
        let reserved = reserve(ephemeral).unwrap().local_addr().unwrap();
        for _ in 0..40 {
            let held: Vec<TcpListener> =
                (0..700).map_while(|_| TcpListener::bind(ephemeral).ok()).collect();
            assert!(held.len() > 100, "only {} ports", held.len());
            assert!(held.iter().all(|listener| listener.local_addr().unwrap() != reserved));
        }
        assert_eq!(TcpListener::bind(reserved).unwrap().local_addr().unwrap(), reserved);
    }
}
