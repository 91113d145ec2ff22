//! TCP connections to `host:port`.
//!
//! Looking up a name takes a thread until the name servers have answered, also after the caller has given up. While none
//! answers, look-ups must not take all the threads there are for what waits: writes to disks need them too.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// Names that are looked up at a time: half of the threads that a storage node has for its work in the background.
const LOOK_UPS_MAX: usize = 8;

static LOOK_UPS: Semaphore = Semaphore::const_new(LOOK_UPS_MAX);

/// Connects to the first address of `host:port` that answers.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let found: Vec<SocketAddr> = match address.parse() {
        Ok(address) => vec![address],
        Err(_) => {
            let name = address.to_owned();
            in_turn(move || name.to_socket_addrs().map(Iterator::collect)).await?
        }
    };
    let stream = TcpStream::connect(found.as_slice()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Looks something up on a thread that waits, once few enough others do.
async fn in_turn<T: Send + 'static>(
    look_up: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let turn = LOOK_UPS.acquire().await.map_err(io::Error::other)?;
    // The turn ends with the look-up, and not with whoever waits for it.
    let looking = move || {
        let found = look_up();
        drop(turn);
        found
    };
    spawn_blocking(looking).await.map_err(io::Error::other)?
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
    async fn names_and_addresses_are_connected_to() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for host in ["127.0.0.1", "localhost"] {
            let stream = connect(&format!("{host}:{port}")).await.unwrap();
            assert_eq!(stream.peer_addr().unwrap().port(), port);
        }
    }

    /// Goal: name servers that do not answer hold up no write to a disk. Method: more look-ups than there are threads, all given up,
    /// and none of them ends.
    #[test]
    fn look_ups_that_hang_leave_threads_for_others() {
        let runtime =
            Builder::new_multi_thread().max_blocking_threads(LOOK_UPS_MAX + 1).enable_all().build();
        let runtime = runtime.unwrap();
        let (answers, name_server) = mpsc::channel::<()>();
        let name_server = std::sync::Arc::new(parking_lot::Mutex::new(name_server));
        runtime.block_on(async {
            for _ in 0..2 * LOOK_UPS_MAX {
                let name_server = std::sync::Arc::clone(&name_server);
                let hanging = in_turn(move || {
                    // It ends with the test.
                    let _ = name_server.lock().recv();
                    Ok(())
                });
                timeout(Duration::from_millis(1), hanging).await.unwrap_err();
            }
            let written = timeout(Duration::from_secs(20), spawn_blocking(|| "written"));
            assert_eq!(written.await.unwrap().unwrap(), "written");
        });
        drop(answers);
    }
}
