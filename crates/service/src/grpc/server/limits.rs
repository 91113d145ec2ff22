//! What callers cannot take from others: the bounds of a server.

use std::time::Duration;

use super::CONNECTION_WINDOW_BYTES;

/// The bounds of a server. [`ServerLimits::standard`] is where to begin.
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Connections at a time; further ones are closed at once. A server takes no more than half of the
    /// descriptors its process may have: the other half belongs to its files.
    pub connections_max: usize,
    /// Connections at a time from one address (of IPv6: one network of 64 bits), so that one caller
    /// cannot keep all others out. Callers behind one proxy count as one.
    pub connections_per_address_max: usize,
    /// Handshakes at a time; further ones wait, within their own timeout. A handshake costs about a
    /// millisecond of a core. Who has not yet said anything is not shaking hands.
    pub handshakes_max: usize,
    /// How long a connection may take to become ready, its first HTTP/2 bytes included.
    pub handshake_timeout: Duration,
    /// A connection that says nothing is asked this often whether it is there.
    pub keepalive_every: Duration,
    /// How long the answer may take.
    pub keepalive_timeout: Duration,
    /// How long a connection is kept on which no request is under way.
    pub idle_timeout: Duration,
    /// How long a client that is in the middle of a message may send next to nothing of it.
    pub arrival_timeout: Duration,
    /// How long a client may leave an answer lying and take next to nothing at all.
    pub answer_stall_timeout: Duration,
    /// How long a client may take for one part of an answer, however busily.
    pub answer_timeout: Duration,
    /// Bytes of messages that are not whole yet, on all connections together.
    pub unfinished_bytes_max: usize,
    /// Bytes of messages that are not whole yet, on one connection.
    pub unfinished_bytes_per_connection_max: usize,
    /// Bytes that may come on a connection without any request getting on: floods of small frames. It
    /// has to be larger than [`CONNECTION_WINDOW_BYTES`], which may come before a request is looked at.
    pub useless_bytes_max: usize,
    /// Requests at a time on one connection; the client waits with further ones.
    pub requests_per_connection_max: u32,
    /// How long a request may take until its answer begins; a client may ask for less.
    pub request_timeout: Option<Duration>,
    /// How old a connection may become, so that changed certificates take effect.
    pub connection_age_max: Option<Duration>,
    /// How long requests that are under way at shutdown may take to end.
    pub drain_timeout: Duration,
}

impl ServerLimits {
    /// Bounds for a server of a few hundred clients.
    pub const fn standard() -> Self {
        Self {
            connections_max: 4096,
            connections_per_address_max: 1024,
            handshakes_max: 64,
            handshake_timeout: Duration::from_secs(10),
            keepalive_every: Duration::from_secs(20),
            keepalive_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(10 * 60),
            arrival_timeout: Duration::from_secs(30),
            answer_stall_timeout: Duration::from_secs(60),
            answer_timeout: Duration::from_secs(15 * 60),
            unfinished_bytes_max: 512 << 20,
            unfinished_bytes_per_connection_max: 64 << 20,
            useless_bytes_max: 2 * CONNECTION_WINDOW_BYTES as usize,
            requests_per_connection_max: 1024,
            request_timeout: None,
            connection_age_max: None,
            drain_timeout: Duration::from_secs(20),
        }
    }
}
