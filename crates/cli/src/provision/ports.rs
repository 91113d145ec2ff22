//! Free ports for processes that start a moment later.

use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result};

/// Binds to this address. Where it names no port, the chosen one is kept from every other program that asks the
/// system for any port, for about a minute after the listener is closed: the port is left with one ended connection
/// (`TIME_WAIT`), and only a program that names the port can listen there.
pub(crate) fn reserve(wanted: SocketAddr) -> Result<TcpListener> {
    let listener = TcpListener::bind(wanted)
        .with_context(|| format!("cannot listen on {wanted}; choose another with --listen"))?;
    if wanted.port() == 0 {
        let caller = TcpStream::connect(listener.local_addr()?)?;
        // The side that closes first keeps the port.
        drop(listener.accept()?);
        drop(caller);
    }
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: two clusters that are made at the same time get no port in common. Method: a port is reserved and
    /// let go; then the system gives out as many other ports as a process may hold, and the port is still free
    /// for the one who names it.
    #[test]
    fn a_reserved_port_is_given_to_nobody_else() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let reserved = reserve(any).unwrap().local_addr().unwrap();
        for _ in 0..40 {
            let held: Vec<TcpListener> =
                (0..700).map_while(|_| TcpListener::bind(any).ok()).collect();
            assert!(held.len() > 100, "only {} ports", held.len());
            assert!(held.iter().all(|listener| listener.local_addr().unwrap() != reserved));
        }
        assert_eq!(TcpListener::bind(reserved).unwrap().local_addr().unwrap(), reserved);
    }
}
