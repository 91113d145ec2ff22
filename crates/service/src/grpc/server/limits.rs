//! Server resource limits and timeouts, which keep one client from starving the others.

use std::time::Duration;

use super::CONNECTION_WINDOW_BYTES;

/// Server limits. Start from [`ServerLimits::standard`].
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Maximum concurrent connections; further ones are closed immediately. Each server is also capped at a quarter of
    /// the process's file descriptor limit.
    pub connections_max: usize,
    /// Maximum concurrent connections per IPv4 address or IPv6 /64. Callers behind one proxy count as one.
    pub connections_per_address_max: usize,
    /// Maximum concurrent handshakes; further ones wait, within their timeout. Each costs about a millisecond of CPU.
    /// Connections that have sent nothing do not count.
    pub handshakes_max: usize,
    /// Timeout for the TLS handshake and the HTTP/2 preface together.
    pub handshake_timeout: Duration,
    pub keepalive_interval: Duration,
    /// Timeout for a ping's acknowledgement.
    pub keepalive_timeout: Duration,
    /// How long a connection without requests in flight stays open.
    pub idle_timeout: Duration,
    /// How long a client may stall while sending a message.
    pub arrival_timeout: Duration,
    /// How long a client may stall while reading a response.
    pub response_stall_timeout: Duration,
    /// The longest a client may take to read one response frame, even if it is making progress.
    pub response_timeout: Duration,
    /// Maximum bytes of incomplete messages across all connections.
    pub unfinished_bytes_max: usize,
    /// Maximum bytes of incomplete messages per connection.
    pub unfinished_bytes_per_connection_max: usize,
    /// Maximum bytes received on a connection without progress on any request, which stops floods of small frames. Must
    /// exceed [`CONNECTION_WINDOW_BYTES`], which can arrive before a request is polled.
    pub no_progress_bytes_max: usize,
    /// Maximum concurrent requests per connection; the client queues the rest.
    pub requests_per_connection_max: u32,
    /// Timeout until a response starts. A client may request a shorter one.
    pub request_timeout: Option<Duration>,
    /// Maximum connection age, so that new certificates take effect.
    pub connection_age_max: Option<Duration>,
    /// How long requests in flight may continue at shutdown.
    pub drain_timeout: Duration,
}

impl ServerLimits {
    /// Defaults for a server with a few hundred clients.
    pub const fn standard() -> Self {
        Self {
            connections_max: 4096,
            connections_per_address_max: 1024,
            handshakes_max: 64,
            handshake_timeout: Duration::from_secs(10),
            keepalive_interval: Duration::from_secs(20),
            keepalive_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(10 * 60),
            arrival_timeout: Duration::from_secs(30),
            response_stall_timeout: Duration::from_secs(60),
            response_timeout: Duration::from_secs(15 * 60),
            unfinished_bytes_max: 512 << 20,
            unfinished_bytes_per_connection_max: 64 << 20,
            no_progress_bytes_max: 2 * CONNECTION_WINDOW_BYTES as usize,
            requests_per_connection_max: 1024,
            request_timeout: None,
            connection_age_max: None,
            drain_timeout: Duration::from_secs(20),
        }
    }
}
