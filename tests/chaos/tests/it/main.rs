//! End-to-end tests on clusters of real processes. `.config/nextest.toml` schedules them by folder.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

/// The gRPC APIs, called directly.
mod api {
    mod access;
    pub(crate) mod audit;
    mod canary;
    pub(crate) mod encrypted;
    pub(crate) mod files;
    mod messages;
    pub(crate) mod observability;
    mod passwords;
    mod queues;
    mod skew;
    mod unauthenticated;
    mod web;
}

/// The commands of users and administrators.
mod cli {
    mod administrators;
    mod alerts;
    mod audit;
    mod bad_input;
    mod command_line;
    mod effects;
    mod everyday;
    mod false_answers;
    mod incidents;
    mod mount;
    mod one_process;
    mod orders;
    mod sync;
    mod truthful;
}

/// Installation, certificates and upgrades.
mod deploy {
    mod authority;
    mod chart;
    mod compose;
    mod machines;
    mod recovery;
    mod renewal;
    mod rotation;
    mod stores;
    mod upgrade;
}

/// Injected faults and heavy load.
mod faults {
    mod churn;
    mod clocks;
    mod crashes;
    mod crowds;
    mod direct;
    mod hot_directory;
    mod join;
    mod large;
    mod linear;
    mod matrix;
    pub(crate) mod moving;
}

/// Tests that mostly wait for a timer.
mod slow {
    mod lost;
    mod mount_outage;
    mod operate;
    mod peers;
    mod purge;
    mod slow_commit;
    mod slow_link;
    mod slow_pipe;
}
