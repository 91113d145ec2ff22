//! The command tree and its dispatch. Each command's arguments, logic and output are in a submodule.
//!
//! To add a command, create its file, add its `mod` and `use` lines, a variant of [`Command`] and an arm in
//! [`Command::run`], and list its name in a group in [`help`].

pub(crate) mod account;
pub(crate) mod admin;
#[cfg(feature = "server")]
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod examples;
pub(crate) mod files;
pub(crate) mod help;
pub(crate) mod history;
pub(crate) mod manual;
pub(crate) mod peers;
pub(crate) mod security;
#[cfg(feature = "server")]
pub(crate) mod server;
pub(crate) mod sharing;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, Subcommand};
use coffer_client::ClientError;

use self::admin::smoke_test;
use crate::command::account::fingerprint::Fingerprint;
use crate::command::account::login::Login;
use crate::command::account::passwd::Passwd;
use crate::command::account::recover::Recover;
use crate::command::account::register::Register;
use crate::command::account::sessions::SessionCommand;
use crate::command::admin::cluster::ClusterCommand;
use crate::command::admin::join::{self, JoinCommand};
use crate::command::admin::smoke_test::TryArgs;
use crate::command::admin::users::{UserCommand, Users};
use crate::command::admin::{
    AdminArgs, AdminCommand, CaCommand, LayoutCommand, MemberCommand, NodeCommand, OrderCommand,
    VolumeRole,
};
use crate::command::files::check::Check;
use crate::command::files::cp::Cp;
use crate::command::files::du::Du;
use crate::command::files::find::Find;
use crate::command::files::get::{Cat, Get};
use crate::command::files::ls::Ls;
use crate::command::files::mkdir::Mkdir;
use crate::command::files::mount::MountArgs;
use crate::command::files::mv::Mv;
use crate::command::files::put::Put;
use crate::command::files::rm::Rm;
use crate::command::files::stat::Stat;
use crate::command::files::sync::Sync;
use crate::command::files::tree::Tree;
use crate::command::history::purge::Purge;
use crate::command::history::restore::Restore;
use crate::command::history::retention::RetentionCommand;
use crate::command::history::trash::Trash;
use crate::command::history::versions::Versions;
use crate::command::peers::list::Peers;
use crate::command::peers::messages::{InboxArgs, Receive, Send};
use crate::command::peers::peer::Peer;
use crate::command::peers::publish::{Publish, Search, Unpublish};
use crate::command::security::alerts::Alerts;
use crate::command::security::assess::Assess;
use crate::command::security::audit::AuditCommand;
use crate::command::security::detect::Detect;
use crate::command::security::proof::ProofCommand;
use crate::command::security::verify::Verify;
use crate::command::sharing::access::Access;
use crate::command::sharing::group::GroupCommand;
use crate::command::sharing::rotate_keys::RotateKeys;
use crate::command::sharing::share::Share;
use crate::command::sharing::shared::Shared;
use crate::command::sharing::unshare::Unshare;
use crate::context::Console;
use crate::provision::machines::{self, FoundArgs};
use crate::ui::args::Global;

#[derive(Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Show missing replicas and repair progress for each node
    Status,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Show corrupt chunks that are awaiting repair
    Status,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Set a user's quota or the default quota (administrators only)
    ///
    /// Without SIZE, `coffer quota set` shows the quota of the group named "set".
    Set {
        /// The user [default: all users without an individual quota]
        #[arg(long, requires = "size")]
        user: Option<String>,
        /// The limit, such as 500M or 1.5G, or `none` to remove it
        size: Option<String>,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create an account, print its recovery code and log in
    Register(Register),
    /// Log in for 12 hours; the session is kept in memory only
    Login(Login),
    /// Log out
    Logout,
    /// List or revoke your sessions
    #[command(subcommand, name = "session")]
    Sessions(SessionCommand),
    /// Change your password, recovery code or keys
    Passwd(Passwd),
    /// Reset your password with the recovery code
    ///
    /// Prints a new recovery code and revokes all open sessions. The previous password and code stop working. Your
    /// files are not affected.
    Recover(Recover),
    /// Show the current user, server and session expiry
    Whoami,
    /// Upload files, directories or standard input
    #[command(visible_alias = "upload")]
    Put(Put),
    /// Download files or directories
    #[command(visible_alias = "download")]
    Get(Get),
    /// Make a target directory match a source directory
    ///
    /// One directory is local and the other remote. Without --yes, only previews the changes: `+` to add, `~` to
    /// update and `-` to delete (with --delete). Entries are compared by type, size, mode and modification time.
    /// Use `coffer restore` to recover deleted remote files.
    Sync(Sync),
    /// Mount a remote directory as a local folder
    ///
    /// Runs until you press Ctrl-C or run `fusermount3 -u DIR`. A file is stored when `close` or `fsync` returns.
    /// Earlier states are in DIR/.coffer-at/TIME. Needs FUSE.
    Mount(MountArgs),
    /// Open the web console in a browser
    ///
    /// Serves the console on 127.0.0.1 until you press Ctrl-C. It shares your login with the other commands, and encrypts
    /// on this machine. If you are not logged in, pass --server and register or log in on the page.
    Console(account::console::ConsoleArgs),
    /// Write files to standard output
    Cat(Cat),
    /// List directory contents
    Ls(Ls),
    /// Show a directory as a tree
    Tree(Tree),
    /// Find files by name, type or size
    ///
    /// The search runs on this machine. Servers never see names or patterns.
    Find(Find),
    /// Show directory sizes, and with --versions what history costs
    Du(Du),
    /// Show used and free space on the servers
    Df,
    /// Show your usage and quota, or set quotas
    ///
    /// Usage includes previous versions, and deleted files until they are purged. `coffer purge` frees both.
    #[command(disable_help_subcommand = true)]
    Quota {
        /// Show the usage and quota of this group instead; you must be a member
        group: Option<String>,
        #[command(subcommand)]
        command: Option<QuotaCommand>,
    },
    /// Show the metadata of files or directories
    Stat(Stat),
    /// Give a user or group access to a file or directory
    Share(Share),
    /// Revoke a user's access
    Unshare(Unshare),
    /// Rotate the keys of a path to protect future writes
    RotateKeys(RotateKeys),
    /// Show who can access a path, or what a user can access
    Access(Access),
    /// List items shared with you or by you
    Shared(Shared),
    /// Query the audit log
    #[command(subcommand)]
    Audit(AuditCommand),
    /// List security findings, and manage decoy files
    ///
    /// You see the findings about your account and your files. Administrators see all of them with --admin-key.
    /// Findings block nobody.
    Alerts(Alerts),
    /// Search saved audit logs for attacks
    ///
    /// Applies the cluster's detection rules, without contacting a cluster. Pass the logs of all metadata members: each
    /// has the events from the periods in which it was the leader. Damaged lines are reported and skipped.
    Detect(Detect),
    /// Measure the detection rules on generated traffic
    ///
    /// Replays generated attacks and normal weeks in memory, and reports what was found, what was missed, and the false
    /// alarms. It reads no real data.
    Assess(Assess),
    /// Check that no server hides, removes or rolls back files
    ///
    /// Compares a tree across all metadata members, and with the inventory of the previous run on this machine. Lists
    /// what has gone since, and who removed it. Exits with 10 if a server is at fault, and with 9 if something could not
    /// be confirmed. It reads no content; `coffer check` does.
    Verify(Verify),
    /// Print checkpoints, and examine evidence against servers
    #[command(subcommand)]
    Proof(ProofCommand),
    /// Create and manage groups of users
    #[command(subcommand)]
    Group(GroupCommand),
    /// Find clusters on the local network
    Discover,
    /// Stay online and serve cached chunks to other users
    ///
    /// Runs until stopped and is active while you are logged in. Other users receive only encrypted chunks, and
    /// only of files they can read. To start it with your desktop, use the unit in deploy/systemd.
    Peer(Box<Peer>),
    /// List peers that are online
    ///
    /// Shows your own machines, those of users who share with you, and those visible to everyone.
    Peers(Peers),
    /// Publish a copy of a file or directory to all users
    ///
    /// Servers can also read published files. Lists the names that will become visible and asks for confirmation.
    Publish(Publish),
    /// Remove a publication
    Unpublish(Unpublish),
    /// Search published files
    Search(Search),
    /// Send a message or files to a user or group
    Send(Send),
    /// Show new messages
    ///
    /// A message shown on one of your machines is marked as read on all of them.
    Inbox(InboxArgs),
    /// Download files that were sent to you
    Receive(Receive),
    /// Show a user's key fingerprint for verification
    Fingerprint(Fingerprint),
    /// Create directories
    Mkdir(Mkdir),
    /// Move or rename files and directories
    Mv(Mv),
    /// Copy files (re-encrypts the data)
    Cp(Cp),
    /// Move files or directories to the trash
    ///
    /// `coffer restore` recovers them, with all versions, until the time that `coffer trash` shows.
    Rm(Rm),
    /// Restore a deleted file, a version or a directory
    ///
    /// `restore PATH` recovers the item last deleted at PATH, including a single file from a deleted directory.
    ///
    /// `restore --version N PATH` recovers any version listed by `coffer versions`. Whatever it replaces moves to
    /// the trash.
    ///
    /// `restore --at TIME DIRECTORY` rolls back a whole directory. It previews the changes first and skips files
    /// that others modify during the restore.
    Restore(Restore),
    /// List deleted items and when they will be purged
    Trash(Trash),
    /// List the versions of a path, newest first
    ///
    /// Includes files that were deleted or replaced at this path.
    #[command(visible_alias = "history")]
    Versions(Versions),
    /// Permanently remove the trash and previous versions of a path
    ///
    /// Frees quota and disk space. Current files are never removed. Shows how much would go, then asks for
    /// confirmation and your password. The purge starts after a hold, by default 24 hours, and can be cancelled until
    /// then. Anything that is changed, moved or restored in the meantime keeps that part of its history.
    Purge(Purge),
    /// Set how long a directory keeps versions and deleted items
    #[command(subcommand)]
    Retention(RetentionCommand),
    /// Show cluster health, capacity and servers
    Status,
    /// Run diagnostics and suggest fixes
    ///
    /// Checks the local session and clock, each gateway in --server, and the cluster. Exits with 15 if it finds a
    /// problem.
    Doctor {
        /// Print only problems and warnings, and exit with 15 for either (for cron jobs)
        #[arg(short, long)]
        quiet: bool,
        /// Check the security findings of all users, using the administrator key in this directory
        #[arg(long = "admin-key", value_name = "DIR")]
        admin: Option<std::path::PathBuf>,
    },
    /// Verify that files can be read
    ///
    /// Reads the current version of each file from the storage nodes, discards the data and lists damaged files.
    /// Exits with 14 if any file cannot be read.
    Check(Check),
    /// Show the progress of replica repair
    #[command(subcommand)]
    Repair(RepairCommand),
    /// Show the results of background integrity checks
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Show the client and cluster versions
    Version,
    /// Print a shell completion script
    Completion {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Generate man pages
    Man {
        /// The output directory
        dir: PathBuf,
    },
    /// Add, drain and remove storage nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Add, replace, remove and restore metadata members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Show or change the placement of data on storage nodes
    #[command(subcommand)]
    Layout(LayoutCommand),
    /// Manage administrators, proposals and the CA
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Create or restore a cluster, and change its settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// List, invite and suspend users
    #[command(subcommand)]
    User(UserCommand),
    /// Same as `coffer user list`
    #[command(hide = true)]
    Users(Users),
    /// Same as `coffer cluster set`, `coffer quota set` and `coffer user`
    #[command(subcommand, hide = true)]
    Order(OrderCommand),
    /// Same as `coffer cluster auto-replace`
    #[command(subcommand, hide = true)]
    Join(JoinCommand),
    /// Initialize a server volume and print its ID and key
    Volume {
        /// The server role that will use the volume
        #[arg(long)]
        role: VolumeRole,
        /// The volume's directory
        dir: PathBuf,
    },
    /// Same as `coffer cluster init`, `renew-certs` and `add-machine`
    #[command(hide = true)]
    Found(FoundArgs),
    /// Test a cluster by uploading and downloading a file
    ///
    /// Uploads a file, downloads and compares it, then deletes it. Uses a dedicated account, created on first use,
    /// and keeps no local state.
    #[command(name = "smoke-test", alias = "try")]
    Try(TryArgs),
    #[cfg(feature = "server")]
    #[command(flatten)]
    Server(server::ServerCommand),
}

impl Command {
    /// Converts command aliases to their canonical variant.
    fn resolved(self) -> Self {
        match self {
            Self::Cluster(command) => command.into(),
            Self::User(command) => command.into(),
            Self::Quota { group: None, command: Some(QuotaCommand::Set { user, size, admin }) } => {
                match size {
                    Some(bytes) => Self::Order(OrderCommand::Quota { user, bytes, admin }),
                    None => Self::Quota { group: Some("set".to_owned()), command: None },
                }
            }
            Self::Admin(AdminCommand::NewAuthority(args)) => {
                Self::Admin(AdminCommand::Ca(CaCommand::Create(args)))
            }
            Self::Admin(AdminCommand::Authority(args)) => {
                Self::Admin(AdminCommand::Ca(CaCommand::Trust(args)))
            }
            command => command,
        }
    }

    pub(crate) async fn run(self, global: Global) -> Result<()> {
        let console = Console { global };
        match self.resolved() {
            #[cfg(feature = "server")]
            Self::Cluster(ClusterCommand::Restore(args)) => args.run(&console).await,
            Self::Cluster(_) | Self::User(_) => unreachable!("resolved to another variant"),
            Self::Register(args) => args.run(&console).await,
            Self::Login(args) => args.run(&console).await,
            Self::Sessions(command) => command.run(&console).await,
            Self::Logout => account::logout::run(&console).await,
            Self::Passwd(args) => args.run(&console).await,
            Self::Recover(args) => args.run(&console).await,
            Self::Whoami => account::whoami::run(&console).await,
            Self::Put(args) => args.run(&console).await,
            Self::Get(args) => args.run(&console).await,
            Self::Sync(args) => args.run(&console).await,
            Self::Mount(args) => args.run(&console).await,
            Self::Console(args) => args.run(&console).await,
            Self::Cat(args) => args.run(&console).await,
            Self::Ls(args) => args.run(&console).await,
            Self::Tree(args) => args.run(&console).await,
            Self::Find(args) => args.run(&console).await,
            Self::Du(args) => args.run(&console).await,
            Self::Df => cluster::df::run(&console).await,
            Self::Quota { group, command: None } => {
                account::quota::run(&console, group.as_deref()).await
            }
            Self::Quota { command: Some(_), .. } => {
                let what = "unexpected name before `set`; use `coffer quota set --user NAME SIZE`";
                Err(ClientError::Invalid { what: what.to_owned() }.into())
            }
            Self::Stat(args) => args.run(&console).await,
            Self::Share(args) => args.run(&console).await,
            Self::Unshare(args) => args.run(&console).await,
            Self::RotateKeys(args) => args.run(&console).await,
            Self::Access(args) => args.run(&console).await,
            Self::Shared(args) => args.run(&console).await,
            Self::Audit(command) => command.run(&console).await,
            Self::Alerts(args) => args.run(&console).await,
            Self::Detect(args) => args.run(&console),
            Self::Assess(args) => args.run(&console),
            Self::Verify(args) => args.run(&console).await,
            Self::Proof(command) => command.run(&console).await,
            Self::Group(command) => command.run(&console).await,
            Self::Discover => peers::discover::run(&console).await,
            Self::Peer(args) => args.run(&console).await,
            Self::Peers(args) => args.run(&console).await,
            Self::Publish(args) => args.run(&console).await,
            Self::Unpublish(args) => args.run(&console).await,
            Self::Search(args) => args.run(&console).await,
            Self::Send(args) => args.run(&console).await,
            Self::Inbox(args) => args.run(&console).await,
            Self::Receive(args) => args.run(&console).await,
            Self::Fingerprint(args) => args.run(&console).await,
            Self::Mkdir(args) => args.run(&console).await,
            Self::Mv(args) => args.run(&console).await,
            Self::Cp(args) => args.run(&console).await,
            Self::Rm(args) => args.run(&console).await,
            Self::Restore(args) => args.run(&console).await,
            Self::Trash(args) => args.run(&console).await,
            Self::Purge(args) => args.run(&console).await,
            Self::Retention(command) => command.run(&console).await,
            Self::Versions(args) => args.run(&console).await,
            Self::Status => console.status().await,
            Self::Doctor { quiet, admin } => console.doctor(quiet, admin).await,
            Self::Check(args) => args.run(&console).await,
            Self::Repair(RepairCommand::Status) => console.repair_status().await,
            Self::Scrub(ScrubCommand::Status) => console.scrub_status().await,
            Self::Version => cluster::version::run(&console).await,
            Self::Completion { shell } => {
                manual::completion(shell);
                Ok(())
            }
            Self::Man { dir } => manual::man_pages(&dir),
            Self::Node(command) => admin::node(console.global, command).await,
            Self::Member(command) => admin::member(console.global, command).await,
            Self::Layout(command) => admin::layout(console.global, command).await,
            Self::Admin(command) => admin::admin(console.global, command).await,
            Self::Users(args) => args.run(&console).await,
            Self::Order(command) => admin::order(console.global, command).await,
            Self::Join(command) => join::run(console.global, command).await,
            Self::Volume { role, dir } => admin::volume(&console.global, role, &dir),
            Self::Found(args) => machines::run(&console.global, &args).await,
            #[cfg(feature = "server")]
            Self::Server(command) => command.run(console.global).await,
            Self::Try(args) => smoke_test::run_smoke_test(console.global, args).await,
        }
    }
}

/// Encrypted, versioned file storage that you run yourself.
///
/// Files and their names are encrypted and signed on this machine, and verified when they are read.
/// Remote paths are absolute: /alice/docs/report.pdf.
#[derive(Debug, Parser)]
#[command(name = "coffer", version, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  other error
  2  invalid command line
  3  not found
  4  already exists
  5  conflict with a concurrent change
  6  permission denied
  7  wrong password, recovery code or backup key
  8  not logged in, or session expired
  9  cluster unreachable or not ready
 10  a server's response or a backup failed verification (forged, incomplete or stale)
 11  invalid name or argument
 12  not a directory, is a directory, or directory not empty
 13  local disk, file or clock error
 14  some files failed; each is listed
 15  `doctor` found a problem
 16  proposal signed but not applied; it needs more signatures or `admin submit`
 17  invalid server configuration, or an invalid file that it refers to
 18  a server volume or key directory is in use, corrupt or has the wrong identity";
