//! Every command there is. Those that talk to a cluster stand in the files below, each with what it takes, does and
//! prints; `account`, `moment` and `path` have what several of them need. [`Command::run`] shows where the others are. A
//! new one is a file, its `mod` and `use` line, a line in [`Command`], one in [`Command::run`], and its name
//! in a group of [`help`].

pub(crate) mod account;
pub(crate) mod admin;
pub(crate) mod cluster;
pub(crate) mod examples;
pub(crate) mod files;
pub(crate) mod help;
pub(crate) mod history;
pub(crate) mod manual;
pub(crate) mod peers;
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
use crate::command::cluster::audit::AuditCommand;
use crate::command::files::check::Check;
use crate::command::files::cp::Cp;
use crate::command::files::du::Du;
use crate::command::files::find::Find;
use crate::command::files::get::{Cat, Get};
use crate::command::files::ls::Ls;
use crate::command::files::mkdir::Mkdir;
use crate::command::files::mv::Mv;
use crate::command::files::put::Put;
use crate::command::files::rm::Rm;
use crate::command::files::stat::Stat;
use crate::command::files::sync::Sync;
use crate::command::files::tree::Tree;
use crate::command::history::restore::Restore;
use crate::command::history::trash::Trash;
use crate::command::history::versions::Versions;
use crate::command::peers::list::Peers;
use crate::command::peers::messages::{InboxArgs, Receive, Send};
use crate::command::peers::peer::Peer;
use crate::command::peers::publish::{Publish, Search, Unpublish};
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
    /// What each node lacks, and how fast it comes
    Status,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// What was found damaged and waits for a new copy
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
    /// Make a user, print its recovery code, and log in
    Register(Register),
    /// Log in; the session lasts 12 hours and is kept in memory only
    Login(Login),
    /// End the session
    Logout,
    /// Your open sessions: list them, end some
    #[command(subcommand, name = "session")]
    Sessions(SessionCommand),
    /// Change the password, and with --new-code the recovery code
    Passwd(Passwd),
    /// Set a new password with the recovery code, and get a new code
    ///
    /// For who has lost the password. The old password and the old code are good for nothing afterwards;
    /// files stay as they are. All sessions end that are open.
    Recover(Recover),
    /// Who is logged in, where, and until when
    Whoami,
    /// Store a file, a directory (-r), or standard input (-)
    #[command(visible_alias = "upload")]
    Put(Put),
    /// Fetch a file, a directory (-r), or to standard output (-)
    #[command(visible_alias = "download")]
    Get(Get),
    /// Make one directory like another, local to remote or remote to local
    ///
    /// First it says what it would do: `+` what the target lacks, `~` what differs, `-` what only the
    /// target has (with --delete). With --yes it does it. Names are compared by kind, size, mode and time
    /// of the last change. Deleted remote files can be brought back with `restore`.
    Sync(Sync),
    /// Print a file
    Cat(Cat),
    /// List a directory
    #[command(alias = "list")]
    Ls(Ls),
    /// Draw a directory and everything below it
    Tree(Tree),
    /// Find names below a directory; names are searched on this machine, no server sees them
    Find(Find),
    /// Sum up sizes of current versions, directory by directory
    Du(Du),
    /// How much room the storage nodes have
    Df,
    /// What your own files use, and what they may use
    ///
    /// Older versions count, and what was deleted until it is purged, which is when the retention that
    /// administrators ordered is over.
    #[command(disable_help_subcommand = true)]
    Quota {
        /// Show the usage and quota of this group instead; you must be a member
        group: Option<String>,
        #[command(subcommand)]
        command: Option<QuotaCommand>,
    },
    /// Everything about one file or directory
    Stat(Stat),
    /// Give a user or group access to a file or directory, with everything below it
    Share(Share),
    /// Revoke a user's access
    Unshare(Unshare),
    /// Rotate the keys at and below a path; this protects later writes
    RotateKeys(RotateKeys),
    /// Who can open a path, and why; or what somebody can open
    Access(Access),
    /// List what others have shared with you, or you with others
    Shared(Shared),
    /// The log of who did what
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Groups of users: what is shared with a group is there for whoever is in it
    #[command(subcommand)]
    Group(GroupCommand),
    /// Find clusters on the local network
    Discover,
    /// Take part with this machine: give others what you have read, and be seen online
    ///
    /// Runs until it is stopped, whenever you are logged in. Others get sealed chunks, and only of files that they may read.
    /// deploy/systemd has a unit that starts it with your desktop.
    Peer(Box<Peer>),
    /// List who is online: your own machines, those of people who share with you, and those that everybody may see
    Peers(Peers),
    /// Put a copy of a file or directory where everybody in the cluster can find and fetch it
    ///
    /// Every server can read it as well. Before that, all names are shown that become visible.
    Publish(Publish),
    /// Take back what you have published
    Unpublish(Unpublish),
    /// Search what people have published
    Search(Search),
    /// Send somebody a text or a file
    Send(Send),
    /// Show new messages, each once on all of your machines
    Inbox(InboxArgs),
    /// Fetch the files that others have sent you
    Receive(Receive),
    /// Show the key by which you know somebody, to compare it with what that person sees
    Fingerprint(Fingerprint),
    /// Make a directory
    Mkdir(Mkdir),
    /// Move or rename
    Mv(Mv),
    /// Copy; the copy is sealed anew
    Cp(Cp),
    /// Delete; every version is kept and `restore` brings it back, for as long as `trash` says
    Rm(Rm),
    /// Bring back anything that a path has held, or a whole directory as it was
    ///
    /// `restore PATH` brings back what was deleted under a name, also a single file of a deleted directory; `--version` any
    /// row of `versions`, and what is in its place goes to the trash. `restore --at yesterday DIRECTORY` sets everything below a
    /// directory back: first it shows what that changes, and what others change meanwhile is left alone.
    Restore(Restore),
    /// List what was deleted below a path, and until when it is kept
    Trash(Trash),
    /// List all that a path has held, newest first, also before it was deleted or replaced
    #[command(visible_alias = "history")]
    Versions(Versions),
    /// The state of the cluster: what is wrong first, then room, copies, members and nodes
    Status,
    /// Look at one thing after another, and say what is wrong and what to do about it
    ///
    /// From this machine's session and clock, and each gateway that --server names, to the cluster's disks. Ends with
    /// 15 when something is wrong.
    Doctor {
        /// For a cron job: print only what is to be done, and end with 15 for a warning as well
        #[arg(short, long)]
        quiet: bool,
    },
    /// Read files back without writing them anywhere, and name those that are damaged
    ///
    /// Reads the present version of everything below the paths from the storage nodes. Ends with 14 if something cannot be
    /// read.
    Check(Check),
    /// Copies that are missing
    #[command(subcommand)]
    Repair(RepairCommand),
    /// Reading everything back
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Versions of this program and of the cluster
    Version,
    /// Print what makes a shell complete commands and options
    Completion {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Write manual pages, one for each command
    Man {
        /// Into this folder
        dir: PathBuf,
    },
    /// Storage nodes: take them in, drain them, take them out
    #[command(subcommand)]
    Node(NodeCommand),
    /// Metadata members: take them in, replace them, take them out
    #[command(subcommand)]
    Member(MemberCommand),
    /// The layout: which storage nodes hold what
    #[command(subcommand)]
    Layout(LayoutCommand),
    /// Administrators: who they are, and how they sign together
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Create a cluster and change its settings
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
    /// Prepare the volume of a new storage node or member, and print its id and key
    Volume {
        /// What it is for
        #[arg(long)]
        role: VolumeRole,
        /// The volume
        dir: PathBuf,
    },
    /// Same as `coffer cluster init`, `renew-certs` and `add-machine`
    #[command(hide = true)]
    Found(FoundArgs),
    /// Put a sealed file into a cluster, get it back, compare and remove it
    ///
    /// With an account of its own, which is made at the first time. Nothing is kept on this machine.
    #[command(name = "smoke-test", alias = "try")]
    Try(TryArgs),
    #[cfg(feature = "server")]
    #[command(flatten)]
    Server(server::ServerCommand),
}

impl Command {
    /// Maps the spellings of one operation to a single variant.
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
            Self::Versions(args) => args.run(&console).await,
            Self::Status => console.status().await,
            Self::Doctor { quiet } => console.doctor(quiet).await,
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
            Self::Try(args) => smoke_test::try_out(console.global, args).await,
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
  0  done
  1  failed for a reason not listed here
  2  the command line is wrong
  3  not found
  4  already exists
  5  somebody else changed it in the meantime
  6  not allowed
  7  wrong password, or wrong recovery code
  8  not logged in, or the session has expired
  9  the cluster cannot be reached or is not ready
 10  a server's answer does not verify: forged, incomplete or older than what was seen
 11  a name or an argument is not valid
 12  not a directory, is a directory, or the directory is not empty
 13  this machine's disk, files or clock failed
 14  some of many files failed; each was named
 15  `doctor` found something wrong
 16  signed, and nothing changed yet: other administrators have to sign as well
 17  a server's configuration, or a file that it names, is wrong; each fault was named
 18  a server's volume, or the folder of a key, is in use, damaged or another's";
