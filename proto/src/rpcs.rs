//! The unary RPCs that a gateway relays to the metadata members, each declared once.
//!
//! The client's transports and the gateway's relay are generated from this table, so a new RPC needs its proto, a line here
//! and its handler on the member. `Ask`, streams and chunk calls are written by hand.

/// Whether a call carries a session proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auth {
    /// The gateway rejects the call without a valid proof.
    Required,
    /// The gateway checks and forwards a proof if there is one. The member decides whether it is needed.
    Optional,
    /// The call is public or signed in its body. No proof is forwarded.
    None,
}

/// How a client retries a call. Every call in the table is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Retries with backoff while the failure is transient.
    Standard,
    /// Like `Standard`, but a gateway's in-process client does not retry a throttled login, because waiting would block
    /// other logins.
    Login,
    /// Tries another gateway first, because the call may report misbehaviour of the current one.
    OtherGateway,
}

/// Invokes `$each!(service, method(Request) -> Response, Auth, Retry)` for every RPC of a service.
#[macro_export]
macro_rules! unary_rpcs {
    (directory, $each:ident) => {
        $each!(directory, submit(SubmitRequest) -> SubmitResponse, Optional, Standard);
        $each!(directory, read(ReadRequest) -> ReadResponse, Required, Standard);
        $each!(directory, list(ListRequest) -> ListResponse, Required, Standard);
        $each!(directory, list_versions(ListVersionsRequest) -> ListVersionsResponse, Required, Standard);
        $each!(directory, issue_write_ticket(IssueWriteTicketRequest) -> IssueWriteTicketResponse, Required, Standard);
    };
    (login, $each:ident) => {
        $each!(login, start_registration(StartRegistrationRequest) -> StartRegistrationResponse, None, Login);
        $each!(login, start_login(StartLoginRequest) -> StartLoginResponse, None, Login);
        $each!(login, finish_login(FinishLoginRequest) -> FinishLoginResponse, None, Login);
        $each!(login, get_keyring(GetKeyringRequest) -> GetKeyringResponse, None, Standard);
        $each!(login, get_sealed_session(GetSealedSessionRequest) -> GetSealedSessionResponse, None, Standard);
    };
    (cluster, $each:ident) => {
        $each!(cluster, get_descriptor(GetDescriptorRequest) -> GetDescriptorResponse, None, Standard);
        $each!(cluster, get_status(GetStatusRequest) -> GetStatusResponse, None, Standard);
    };
    (admin, $each:ident) => {
        $each!(admin, change_descriptor(ChangeDescriptorRequest) -> ChangeDescriptorResponse, None, Standard);
        $each!(admin, change_layout(ChangeLayoutRequest) -> ChangeLayoutResponse, None, Standard);
        $each!(admin, give_order(GiveOrderRequest) -> GiveOrderResponse, None, Standard);
        $each!(admin, list_users(ListUsersRequest) -> ListUsersResponse, None, Standard);
        $each!(admin, find_home(FindHomeRequest) -> FindHomeResponse, Optional, Standard);
    };
    (audit, $each:ident) => {
        $each!(audit, list_events(ListEventsRequest) -> ListEventsResponse, Optional, Standard);
        $each!(audit, list_findings(ListFindingsRequest) -> ListFindingsResponse, Optional, Standard);
        $each!(audit, expect_finding(ExpectFindingRequest) -> ExpectFindingResponse, Optional, Standard);
        $each!(audit, watch_file(WatchFileRequest) -> WatchFileResponse, Optional, Standard);
        $each!(audit, list_watched_files(ListWatchedFilesRequest) -> ListWatchedFilesResponse, Optional, Standard);
        $each!(audit, unwatch_file(UnwatchFileRequest) -> UnwatchFileResponse, Optional, Standard);
        $each!(audit, report_finding(ReportFindingRequest) -> ReportFindingResponse, Optional, OtherGateway);
    };
    (peers, $each:ident) => {
        $each!(peers, heartbeat(HeartbeatRequest) -> HeartbeatResponse, Required, Standard);
        $each!(peers, list_peers(ListPeersRequest) -> ListPeersResponse, Required, Standard);
        $each!(peers, find_sources(FindSourcesRequest) -> FindSourcesResponse, Required, Standard);
        $each!(peers, check_sessions(CheckSessionsRequest) -> CheckSessionsResponse, Required, Standard);
        $each!(peers, notify(NotifyRequest) -> NotifyResponse, Required, Standard);
    };
    ([$($service:ident),*], $each:ident) => {
        $($crate::unary_rpcs!($service, $each);)*
    };
}
