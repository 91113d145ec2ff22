//! The life cycle of a process: background threads, health, resource usage and shutdown.

pub mod background;
pub mod health;
pub mod memory;
pub mod shutdown;
pub mod status;
