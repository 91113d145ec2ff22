//! `coffer cluster-secrets`: creates the secrets of a new cluster.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coffer_authority::ADMINISTRATOR;
use coffer_client::{Administration, StateDir};
use coffer_join::token::JoinToken;
use coffer_kubernetes::{Ensured, Registration, Release, prepare};
use coffer_login::new_opaque_setup;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::identity::ProcessIdentity;
use zeroize::Zeroizing;

use crate::command::admin::smoke_test::Account;
use crate::provision::endpoint::endpoint;
use crate::ui::args::Global;
use crate::ui::output;

/// Name of the secret that holds the OPAQUE server setup.
const LOGIN_SECRETS: &str = "opaque.setup";
/// Timeout for reading the registration setting, so that an unavailable cluster does not block the upgrade that would
/// repair it.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);

/// `coffer cluster-secrets`
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterSecretsArgs {
    /// The name of a Kubernetes secret in this pod's namespace
    #[arg(long, value_name = "NAME", required_unless_present = "dir")]
    secret: Option<String>,
    /// The release that the Helm chart is about to install; rejected if it would destroy an existing cluster
    #[arg(long, value_name = "JSON", requires = "secret", value_parser = release_of)]
    release: Option<Release>,
    /// Write one file per secret to this directory instead
    #[arg(long, value_name = "DIR", conflicts_with = "secret")]
    dir: Option<PathBuf>,
    /// Do not generate an administrator key; another secret provides it
    #[arg(long)]
    administrator_elsewhere: bool,
    /// Do not generate a CA certificate and key; another secret provides them
    #[arg(long)]
    authority_elsewhere: bool,
    /// Copy the secrets listed in --only from this directory instead of generating any
    #[arg(long, value_name = "DIR", requires = "dir", requires = "only")]
    copy_of: Option<PathBuf>,
    /// The files to copy, such as `ca.pem,join-token`
    #[arg(long, value_name = "FILE", value_delimiter = ',', requires = "copy_of")]
    only: Vec<PathBuf>,
}

fn release_of(text: &str) -> Result<Release, serde_json::Error> {
    serde_json::from_str(text)
}

/// Generates a new cluster's secrets, unless they already exist.
pub(crate) async fn cluster_secrets(global: &Global, args: ClusterSecretsArgs) -> Result<()> {
    if let (Some(from), Some(to)) = (&args.copy_of, &args.dir) {
        return copy_selected(from, to, &args.only);
    }
    let mut contents = BTreeMap::new();
    let mut add = |key: &str, bytes: Zeroizing<Vec<u8>>| contents.insert(key.to_owned(), bytes);
    let token = JoinToken::random()?;
    add("join-token", Zeroizing::new(token.to_text().as_bytes().to_vec()));
    add(LOGIN_SECRETS, new_opaque_setup());
    let account = Account { user: TEST_USER.to_owned(), password: random_password()? };
    add("test-account", Zeroizing::new(serde_json::to_vec(&account)?));
    if !args.authority_elsewhere {
        let (certificate, key) = BuiltinCa::new_pems()?;
        add("ca.pem", Zeroizing::new(certificate.into_bytes()));
        add("ca.key", Zeroizing::new(key.as_bytes().to_vec()));
    }
    if !args.administrator_elsewhere {
        add("administrator", ProcessIdentity::new_file(ADMINISTRATOR)?);
    }
    let (destination, ensured) = match (args.secret, args.dir) {
        (Some(name), _) => {
            let on_wait = |why: &_| {
                output::remark(&format!("waiting, because the release would currently be {why}"))
            };
            let registration = registration(global).await;
            let ensured =
                prepare(&name, contents, args.release.as_ref(), registration, on_wait).await?;
            (format!("the secret {name}"), ensured)
        }
        (None, Some(dir)) => (dir.display().to_string(), ensure_folder(&dir, &contents)?),
        (None, None) => bail!("no destination specified; pass --secret or --dir"),
    };
    let message = match ensured {
        Ensured::Created => "was created; back it up in a safe place",
        Ensured::Kept => "already exists and was not changed",
    };
    output::line(&format!("{destination} {message}"));
    Ok(())
}

/// Reads the registration setting from the signed descriptor of the running cluster.
async fn registration(global: &Global) -> Registration {
    // Before the first install there is no CA certificate, and no cluster.
    if !global.ca.as_deref().is_some_and(Path::exists) {
        return Registration::Unknown;
    }
    let connected = async {
        let (endpoint, state) = (endpoint(global, None)?, StateDir::in_memory());
        let connecting = Administration::connect(&endpoint, &state);
        anyhow::Ok(tokio::time::timeout(REGISTRATION_TIMEOUT, connecting).await??)
    };
    match connected.await {
        Ok(cluster) if cluster.descriptor().open_registration => Registration::Open,
        Ok(_) => Registration::Closed,
        Err(error) => {
            output::remark(&format!(
                "cannot read the cluster's registration setting, using the recorded values: {error:#}"
            ));
            Registration::Unknown
        }
    }
}

/// Creates the directory with all secrets atomically, or checks that an existing one is complete.
fn ensure_folder(dir: &Path, contents: &BTreeMap<String, Zeroizing<Vec<u8>>>) -> Result<Ensured> {
    if dir.exists() {
        for key in contents.keys() {
            let path = dir.join(secret_path(key));
            ensure!(
                path.exists(),
                "{} exists but {} is missing; restore it from a backup",
                dir.display(),
                path.display()
            );
        }
        return Ok(Ensured::Kept);
    }
    let unfinished = dir.with_extension("unfinished");
    create_private_dir(&unfinished.join(ADMINISTRATOR))?;
    for (key, bytes) in contents {
        write_atomically(&unfinished.join(secret_path(key)), bytes, PRIVATE_FILE)?;
    }
    std::fs::rename(&unfinished, dir)
        .with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(Ensured::Created)
}

/// Copies the selected secrets. Existing copies are replaced, because the CA may have changed. The OPAQUE setup is
/// never replaced, because that would invalidate every password.
fn copy_selected(from: &Path, to: &Path, files: &[PathBuf]) -> Result<()> {
    for file in files {
        let is_contained = file.components().all(|part| matches!(part, Component::Normal(_)));
        ensure!(
            is_contained,
            "{} is not a relative path inside the source directory; check --only",
            file.display()
        );
        let (path, copy) = (from.join(file), to.join(file));
        let bytes = std::fs::read(&path).map(Zeroizing::new);
        let bytes = bytes.with_context(|| format!("cannot read {}", path.display()))?;
        let existing = std::fs::read(&copy).map(Zeroizing::new).ok();
        if existing.as_ref() == Some(&bytes) {
            continue;
        }
        ensure!(
            existing.is_none() || file != Path::new(LOGIN_SECRETS),
            "{} was regenerated, which would invalidate every password; replace it with {}",
            path.display(),
            copy.display()
        );
        create_private_dir(copy.parent().unwrap_or(to))?;
        write_atomically(&copy, &bytes, PRIVATE_FILE)?;
    }
    output::line(&format!("{} is up to date", to.display()));
    Ok(())
}

/// The relative path of a secret. The administrator key has its own directory.
fn secret_path(key: &str) -> PathBuf {
    if key == ADMINISTRATOR { Path::new(key).join("identity") } else { PathBuf::from(key) }
}

pub(crate) const TEST_USER: &str = "coffer-try";

pub(crate) fn random_password() -> Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new([0; 24]);
    getrandom::fill(&mut *bytes).context("cannot get random bytes from the operating system")?;
    Ok(Zeroizing::new(hex::encode(*bytes)))
}
