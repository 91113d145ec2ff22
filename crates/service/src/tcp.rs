//! TCP connections to `host:port`, with bounded concurrent DNS lookups.
//!
//! A lookup occupies a blocking thread until DNS responds, even after the caller has given up. During a DNS outage,
//! lookups must not exhaust the blocking pool that disk writes need.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// Maximum concurrent lookups: half of a storage node's background blocking pool.
const LOOKUPS_MAX: usize = 8;

static LOOKUPS: Semaphore = Semaphore::const_new(LOOKUPS_MAX);

/// Connects to the first reachable address of `host:port`.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let resolved: Vec<SocketAddr> = match address.parse() {
        Ok(address) => vec![address],
        Err(_) => {
            let name = address.to_owned();
            run_lookup(move || name.to_socket_addrs().map(Iterator::collect)).await?
        }
    };
    let stream = TcpStream::connect(resolved.as_slice()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Runs a lookup on a blocking thread once a permit is available.
async fn run_lookup<T: Send + 'static>(
    lookup: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    // Hold the permit until the lookup ends, even if the caller has gone.
    let task = move || {
        let resolved = lookup();
        drop(permit);
        resolved
    };
    spawn_blocking(task).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {

    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::runtime::Builder;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn connects_by_name_and_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for host in ["127.0.0.1", "localhost"] {
            let stream = connect(&format!("{host}:{port}")).await.unwrap();
            assert_eq!(stream.peer_addr().unwrap().port(), port);
        }
    }

    /// Starts more hanging lookups than there are threads, and checks that blocking work still runs.
    #[test]
    fn hanging_lookups_do_not_exhaust_blocking_pool() {
        let runtime =
            Builder::new_multi_thread().max_blocking_threads(LOOKUPS_MAX + 1).enable_all().build();
        let runtime = runtime.unwrap();
        let (unblock_lookups, name_server) = mpsc::channel::<()>();
        let name_server = std::sync::Arc::new(parking_lot::Mutex::new(name_server));
        runtime.block_on(async {
            for _ in 0..2 * LOOKUPS_MAX {
                let name_server = std::sync::Arc::clone(&name_server);
                let hanging = run_lookup(move || {
                    // Blocks until the test ends.
                    let _ = name_server.lock().recv();
                    Ok(())
                });
                timeout(Duration::from_millis(1), hanging).await.unwrap_err();
            }
            let written = timeout(Duration::from_secs(20), spawn_blocking(|| "written"));
            assert_eq!(written.await.unwrap().unwrap(), "written");
        });
        drop(unblock_lookups);
    }
}
