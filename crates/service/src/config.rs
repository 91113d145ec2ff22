//! Configuration: one TOML file per role, read once, with all errors reported together.
//!
//! A role defines its schema by reading keys from a [`Reader`]. For a missing or invalid value, the reader records a
//! fault and returns a placeholder so that reading continues. [`read`] fails if there was any fault, so placeholders
//! are never used. Unread keys are faults too.
//!
//! ```
//! # use std::path::PathBuf;
//! struct Config { listen: std::net::SocketAddr, cache_bytes: u64, tls: PathBuf }
//! let text = "tls.key = 7";
//! let faults = coffer_service::config::parse(text, [], "EXAMPLE", |reader| Config {
//!     listen: reader.socket_addr("listen"),
//!     cache_bytes: reader.bytes_size("cache_bytes", 1 << 20..=1 << 40, 64 << 20),
//!     tls: reader.table("tls", |tls| tls.path("key")),
//! });
//! assert_eq!(faults.err().map(|error| error.to_string().lines().count()), Some(2));
//! ```
//!
//! Environment variables override the file: with the prefix `COFFER_NODE`, `tls.key` is `COFFER_NODE__TLS__KEY`. The
//! separator is two underscores, also after the prefix, because Kubernetes sets variables such as `COFFER_NODE_PORT`
//! for a service called `coffer-node`. A list is written as `a,b` or as a TOML array; lists of tables must be in the
//! file.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use toml::{Table, Value};

pub mod units;

const FILE_BYTES_MAX: u64 = 1 << 20;
const LIST_MAX: usize = 1024;
/// Longer values are truncated in error messages.
const DISPLAY_CHARS_MAX: usize = 60;
/// Separates the levels of a key in an environment variable's name.
const LEVEL_SEPARATOR: &str = "__";

/// Why a configuration failed to load.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read configuration file {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the configuration is not valid TOML: {reason}")]
    Syntax {
        /// The parser's message, with line and column.
        reason: String,
    },
    #[error(transparent)]
    Faults(#[from] ConfigFaults),
}

/// All validation errors of a configuration, displayed one per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFaults(Vec<Fault>);

impl ConfigFaults {
    pub fn faults(&self) -> &[Fault] {
        &self.0
    }
}

impl fmt::Display for ConfigFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            fmt::Display::fmt(fault, f)?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigFaults {}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The full key, such as `tls.key` or `disks[1].path`.
    pub key: String,
    pub kind: FaultKind,
    /// The environment variable that set the value, if any.
    pub variable: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultKind {
    Missing {
        /// A description of the valid values.
        expected: String,
    },
    Wrong {
        /// The value as written.
        value: String,
        /// A description of the valid values.
        expected: String,
    },
    Unknown {
        /// The most similar known key.
        suggestion: Option<String>,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            FaultKind::Missing { expected } => {
                write!(f, "{}: missing, expected {expected}", self.key)?
            }
            FaultKind::Wrong { value, expected } => {
                write!(f, "{}: invalid value {value}, expected {expected}", self.key)?;
            }
            FaultKind::Unknown { suggestion: Some(suggestion) } => {
                write!(f, "{}: unknown key, did you mean {suggestion}?", self.key)?;
            }
            FaultKind::Unknown { suggestion: None } => write!(f, "{}: unknown key", self.key)?,
        }
        match &self.variable {
            Some(variable) => write!(f, " (set by {variable})"),
            None => Ok(()),
        }
    }
}

/// Reads a configuration from an optional file and the process environment.
pub fn read<T>(
    file: Option<&Path>,
    env_prefix: &str,
    build: impl FnOnce(&Reader<'_>) -> T,
) -> Result<T, ConfigError> {
    let text = file.map_or_else(|| Ok(String::new()), read_text)?;
    let base_dir = file.and_then(Path::parent);
    let variables = std::env::vars_os().map(|(name, value)| {
        (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
    });
    parse_in(base_dir, &text, variables, env_prefix, build).map_err(|error| match (error, file) {
        (ConfigError::Syntax { reason }, Some(file)) => {
            let hint = whitespace_hint(&text).unwrap_or_default();
            ConfigError::Syntax { reason: format!("{}: {reason}{hint}", file.display()) }
        }
        (error, _) => error,
    })
}

/// Reads a configuration from text and the given environment.
pub fn parse<T>(
    text: &str,
    variables: impl IntoIterator<Item = (String, String)>,
    env_prefix: &str,
    build: impl FnOnce(&Reader<'_>) -> T,
) -> Result<T, ConfigError> {
    parse_in(None, text, variables, env_prefix, build)
}

fn parse_in<T>(
    base_dir: Option<&Path>,
    text: &str,
    variables: impl IntoIterator<Item = (String, String)>,
    env_prefix: &str,
    build: impl FnOnce(&Reader<'_>) -> T,
) -> Result<T, ConfigError> {
    let mut table: Table = text.parse().map_err(|error: toml::de::Error| ConfigError::Syntax {
        reason: error.to_string().trim_end().to_owned(),
    })?;
    let mut context =
        ReadContext { folder: base_dir.map(Path::to_owned), ..ReadContext::default() };
    let prefix = format!("{env_prefix}{LEVEL_SEPARATOR}");
    // Sorted, so that errors are always reported in the same order.
    let variables: BTreeMap<_, _> =
        variables.into_iter().filter(|(name, _)| name.starts_with(&prefix)).collect();
    for (name, value) in variables {
        apply_env_override(&mut table, &name, &name[prefix.len()..], value, &mut context);
    }
    let reader = Reader {
        table: &table,
        path: String::new(),
        read_keys: RefCell::default(),
        context: &context,
    };
    let built = build(&reader);
    reader.report_unknown_keys();
    let faults = context.faults.into_inner();
    if faults.is_empty() { Ok(built) } else { Err(ConfigFaults(faults).into()) }
}

fn read_text(path: &Path) -> Result<String, ConfigError> {
    let failed = |source| ConfigError::Read { path: path.to_owned(), source };
    let bytes = fs::metadata(path).map_err(failed)?.len();
    if bytes > FILE_BYTES_MAX {
        return Err(failed(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the file is larger than 1 MiB",
        )));
    }
    let text = decode_text(fs::read(path).map_err(failed)?);
    text.map_err(|line| {
        let message = format!("line {line} is not valid UTF-8; save the file as UTF-8");
        failed(io::Error::new(io::ErrorKind::InvalidData, message))
    })
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The error is the number of the invalid line.
fn decode_text(bytes: Vec<u8>) -> Result<String, usize> {
    type Unit = fn([u8; 2]) -> u16;
    let unit: Unit = match bytes.as_slice() {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            return String::from_utf8(bytes).map_err(|error| {
                let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
                valid.iter().filter(|byte| **byte == b'\n').count() + 1
            });
        }
    };
    let units = bytes[2..].chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
    char::decode_utf16(units).collect::<Result<String, _>>().map_err(|_| 1)
}

/// Returns a hint if the text contains non-ASCII whitespace, which is often pasted from web pages and is invalid in
/// TOML.
fn whitespace_hint(text: &str) -> Option<String> {
    let is_non_ascii_space = |found: &char| found.is_whitespace() && !found.is_ascii();
    text.lines().enumerate().find_map(|(index, line)| {
        let found = line.chars().find(is_non_ascii_space)?;
        let (line, number) = (index + 1, u32::from(found));
        Some(format!("\nline {line} contains the whitespace character U+{number:04X}; replace it with a normal space"))
    })
}

/// Applies one environment variable to the table.
fn apply_env_override(
    table: &mut Table,
    variable: &str,
    levels: &str,
    value: String,
    context: &mut ReadContext,
) {
    let path: Vec<String> = levels.split(LEVEL_SEPARATOR).map(str::to_ascii_lowercase).collect();
    let key = path.join(".");
    let (last, parents) = path.split_last().expect("splitting gives at least one part");
    let mut table = table;
    for level in parents {
        let child = table.entry(level.clone()).or_insert_with(|| Value::Table(Table::new()));
        let Value::Table(child) = child else {
            let expected = format!("{level} to be a table, but the file sets it to another type");
            context.variables.insert(key.clone(), variable.to_owned());
            context.fault(
                &key,
                FaultKind::Wrong { value: display_value(&Value::String(value)), expected },
            );
            return;
        };
        table = child;
    }
    table.insert(last.clone(), Value::String(value));
    context.variables.insert(key, variable.to_owned());
}

/// State shared by all readers of one configuration.
#[derive(Default)]
struct ReadContext {
    /// The base directory for relative paths in the file.
    folder: Option<PathBuf>,
    faults: RefCell<Vec<Fault>>,
    /// Maps each overridden key to its environment variable.
    variables: BTreeMap<String, String>,
}

impl ReadContext {
    fn fault(&self, key: &str, kind: FaultKind) {
        let variable = self.variables.get(key).cloned();
        self.faults.borrow_mut().push(Fault { key: key.to_owned(), kind, variable });
    }
}

/// Reads one table of a configuration, and tracks which keys were read.
pub struct Reader<'a> {
    table: &'a Table,
    path: String,
    read_keys: RefCell<BTreeSet<String>>,
    context: &'a ReadContext,
}

impl<'t> Reader<'t> {
    /// A required, non-empty string.
    pub fn required_string(&self, key: &str) -> String {
        self.required(key, "a string", non_empty_string).unwrap_or_default()
    }

    /// An optional, non-empty string with a default.
    pub fn string_or(&self, key: &str, default: &str) -> String {
        self.optional(key, "a string", non_empty_string).unwrap_or_else(|| default.to_owned())
    }

    /// An optional string; empty if absent.
    pub fn string_or_empty(&self, key: &str) -> String {
        self.optional(key, "a string", |found| found.text().map(str::to_owned)).unwrap_or_default()
    }

    /// An optional, non-empty string.
    pub fn optional_string(&self, key: &str) -> Option<String> {
        self.optional(key, "a string", non_empty_string)
    }

    pub fn bool_or(&self, key: &str, default: bool) -> bool {
        self.optional(key, "true or false", RawValue::boolean).unwrap_or(default)
    }

    /// A required IP address and port to listen on.
    pub fn socket_addr(&self, key: &str) -> SocketAddr {
        self.required(key, EXPECTED_SOCKET_ADDR, RawValue::parsed)
            .unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)))
    }

    /// A required `host:port` to connect to.
    pub fn host_port(&self, key: &str) -> String {
        self.required(key, EXPECTED_HOST_PORT, |found| host_port(found.text()?)).unwrap_or_default()
    }

    /// An optional `host:port`.
    pub fn optional_host_port(&self, key: &str) -> Option<String> {
        self.optional(key, EXPECTED_HOST_PORT, |found| host_port(found.text()?))
    }

    /// A list of `host:port` addresses; empty if absent.
    pub fn list_of_host_ports(&self, key: &str) -> Vec<String> {
        self.list(key, "a list of addresses such as [\"node-0.example:7443\"]", host_port)
    }

    /// A required path, which need not exist. A relative path is resolved against the file's directory, so that the
    /// directory is relocatable, or against the working directory if a variable set it.
    pub fn path(&self, key: &str) -> PathBuf {
        self.resolve_path(key, self.required(key, "a path", non_empty_string).unwrap_or_default())
    }

    /// An optional path, resolved like [`Self::path`].
    pub fn optional_path(&self, key: &str) -> Option<PathBuf> {
        self.optional(key, "a path", non_empty_string).map(|path| self.resolve_path(key, path))
    }

    fn resolve_path(&self, key: &str, path: String) -> PathBuf {
        let from_variable = self.context.variables.contains_key(&self.full_key(key));
        match &self.context.folder {
            Some(base_dir) if !from_variable => base_dir.join(path),
            _ => path.into(),
        }
    }

    /// An optional integer in `range`.
    pub fn u64_in(&self, key: &str, range: RangeInclusive<u64>, default: u64) -> u64 {
        self.optional(key, &describe_number_range(&range), |found| {
            found.number().filter(|n| range.contains(n))
        })
        .unwrap_or(default)
    }

    /// A required integer in `range`.
    pub fn required_u64_in(&self, key: &str, range: RangeInclusive<u64>) -> u64 {
        self.required(key, &describe_number_range(&range), |found| {
            found.number().filter(|n| range.contains(n))
        })
        .unwrap_or(*range.start())
    }

    /// A size: an integer number of bytes, or a string that [`units::size`] accepts.
    pub fn bytes_size(&self, key: &str, range: RangeInclusive<u64>, default: u64) -> u64 {
        self.optional(key, &describe_size_range(&range), |found| {
            found.bytes().filter(|n| range.contains(n))
        })
        .unwrap_or(default)
    }

    /// A duration: an integer number of milliseconds, or a string that [`units::duration`] accepts.
    pub fn duration_ms(
        &self,
        key: &str,
        range_ms: RangeInclusive<u64>,
        default_ms: u64,
    ) -> Duration {
        let expected = format!(
            "a duration from {} to {}, such as 1500 (milliseconds), \"30s\" or \"12h\"",
            format_ms(*range_ms.start()),
            format_ms(*range_ms.end())
        );
        let ms = self.optional(key, &expected, |found| {
            found.milliseconds().filter(|n| range_ms.contains(n))
        });
        Duration::from_millis(ms.unwrap_or(default_ms))
    }

    /// A list of strings; empty if absent.
    pub fn list_of_strings(&self, key: &str) -> Vec<String> {
        self.list(key, "a list of strings", |text| (!text.is_empty()).then(|| text.to_owned()))
    }

    /// An optional string parsed as `T`. `expected` describes the valid values in error messages.
    pub fn optional_parsed<T: FromStr>(&self, key: &str, expected: &str) -> Option<T> {
        self.optional(key, expected, RawValue::parsed)
    }

    /// A list of strings parsed as `T`; empty if absent.
    pub fn list_of_parsed<T: FromStr>(&self, key: &str, expected: &str) -> Vec<T> {
        self.list(key, expected, |text| text.parse().ok())
    }

    /// A nested table. An absent one is read as empty.
    pub fn table<T>(&self, key: &str, build: impl FnOnce(&Reader<'_>) -> T) -> T {
        let empty = Table::new();
        let table = self.optional_ref(key, "a table", Value::as_table).unwrap_or(&empty);
        self.read_nested(table, self.full_key(key), build)
    }

    /// An optional nested table.
    pub fn optional_table<T>(&self, key: &str, build: impl FnOnce(&Reader<'_>) -> T) -> Option<T> {
        let table = self.optional_ref(key, "a table", Value::as_table)?;
        Some(self.read_nested(table, self.full_key(key), build))
    }

    /// A list of tables (`[[key]]`); empty if absent.
    pub fn table_list<T>(&self, key: &str, mut build: impl FnMut(&Reader<'_>) -> T) -> Vec<T> {
        let expected = format!("a list of at most {LIST_MAX} tables, [[{}]]", self.full_key(key));
        let tables = self.optional_ref(key, &expected, |value| {
            let list = value.as_array().filter(|list| list.len() <= LIST_MAX)?;
            list.iter().map(Value::as_table).collect::<Option<Vec<_>>>()
        });
        let mut built = Vec::new();
        for (index, table) in tables.unwrap_or_default().into_iter().enumerate() {
            built.push(self.read_nested(
                table,
                format!("{}[{index}]", self.full_key(key)),
                &mut build,
            ));
        }
        built
    }

    /// Whether the key is present. Does not mark it as read.
    pub fn has(&self, key: &str) -> bool {
        self.table.contains_key(key)
    }

    /// Records a validation error found by the caller, such as two mutually exclusive values.
    pub fn fault(&self, key: &str, expected: &str) {
        self.read_keys.borrow_mut().insert(key.to_owned());
        let expected = expected.to_owned();
        let kind = match self.table.get(key) {
            Some(value) => FaultKind::Wrong { value: display_value(value), expected },
            None => FaultKind::Missing { expected },
        };
        self.context.fault(&self.full_key(key), kind);
    }

    fn required<T>(
        &self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(RawValue<'t>) -> Option<T>,
    ) -> Option<T> {
        if !self.has(key) {
            self.fault(key, expected);
            return None;
        }
        self.optional(key, expected, convert)
    }

    fn optional<T>(
        &self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(RawValue<'t>) -> Option<T>,
    ) -> Option<T> {
        let from_variable = self.context.variables.contains_key(&self.full_key(key));
        self.optional_ref(key, expected, |value| convert(RawValue { value, from_variable }))
    }

    fn optional_ref<T>(
        &self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(&'t Value) -> Option<T>,
    ) -> Option<T> {
        self.read_keys.borrow_mut().insert(key.to_owned());
        let converted = convert(self.table.get(key)?);
        if converted.is_none() {
            self.fault(key, expected);
        }
        converted
    }

    fn list<T>(&self, key: &str, expected: &str, convert: impl Fn(&str) -> Option<T>) -> Vec<T> {
        let all = |found: RawValue<'t>| {
            let texts = found.texts().filter(|texts| texts.len() <= LIST_MAX)?;
            texts.iter().map(|text| convert(text)).collect()
        };
        self.optional(key, expected, all).unwrap_or_default()
    }

    fn read_nested<T>(
        &self,
        table: &Table,
        path: String,
        build: impl FnOnce(&Reader<'_>) -> T,
    ) -> T {
        let reader = Reader { table, path, read_keys: RefCell::default(), context: self.context };
        let built = build(&reader);
        reader.report_unknown_keys();
        built
    }

    fn report_unknown_keys(&self) {
        let read_keys = self.read_keys.borrow();
        for (key, value) in self.table {
            if read_keys.contains(key) {
                continue;
            }
            let suggestion = read_keys
                .iter()
                .filter(|known| !self.has(known))
                .map(|known| (edit_distance(key, known), known))
                .min();
            let suggestion = suggestion
                .filter(|(distance, _)| *distance <= 1 + key.len() / 4)
                .map(|(_, known)| self.full_key(known));
            for key in self.unknown_keys(key, value) {
                self.context.fault(&key, FaultKind::Unknown { suggestion: suggestion.clone() });
            }
        }
    }

    /// The keys to report for an unknown entry: its nested keys that environment variables set, or else the entry's own
    /// key.
    fn unknown_keys(&self, key: &str, value: &Value) -> Vec<String> {
        let full_key_name = self.full_key(key);
        let child_prefix = format!("{full_key_name}.");
        let overridden_keys: Vec<_> = self
            .context
            .variables
            .keys()
            .filter(|overridden_keys| overridden_keys.starts_with(&child_prefix))
            .cloned()
            .collect();
        if value.is_table() && !overridden_keys.is_empty() {
            overridden_keys
        } else {
            vec![full_key_name]
        }
    }

    fn full_key(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }
}

const EXPECTED_SOCKET_ADDR: &str = "an IP address with a port, such as \"0.0.0.0:7443\"";
const EXPECTED_HOST_PORT: &str = "a host with a port, such as \"node-0.example:7443\"";

/// A raw value. Values from environment variables are always strings and may need parsing.
#[derive(Clone, Copy)]
struct RawValue<'a> {
    value: &'a Value,
    from_variable: bool,
}

impl<'a> RawValue<'a> {
    fn text(self) -> Option<&'a str> {
        self.value.as_str()
    }

    fn parsed<T: FromStr>(self) -> Option<T> {
        self.text()?.parse().ok()
    }

    fn boolean(self) -> Option<bool> {
        match self.value {
            Value::Boolean(value) => Some(*value),
            Value::String(text) if self.from_variable => text.parse().ok(),
            _ => None,
        }
    }

    fn number(self) -> Option<u64> {
        match self.value {
            Value::Integer(number) => u64::try_from(*number).ok(),
            Value::String(text) if self.from_variable => text.parse().ok(),
            _ => None,
        }
    }

    fn bytes(self) -> Option<u64> {
        self.number().or_else(|| units::size(self.text()?).ok())
    }

    fn milliseconds(self) -> Option<u64> {
        self.number().or_else(|| units::duration(self.text()?).ok()?.as_millis().try_into().ok())
    }

    fn texts(self) -> Option<Vec<String>> {
        let strings = |list: &[Value]| -> Option<Vec<String>> {
            list.iter().map(|item| item.as_str().map(str::to_owned)).collect()
        };
        match self.value {
            Value::Array(list) => strings(list),
            Value::String(text) if self.from_variable && text.is_empty() => Some(Vec::new()),
            // `[::1]:7443` begins with a bracket too, but is not a TOML array.
            Value::String(text) if self.from_variable => match text.trim().parse::<Value>() {
                Ok(Value::Array(list)) => strings(&list),
                _ => Some(text.split(',').map(|item| item.trim().to_owned()).collect()),
            },
            _ => None,
        }
    }
}

/// The units in which error messages show limits.
const SIZE_UNITS: [(&str, u64); 5] =
    [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40), ("B", 1)];
const TIME_UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

fn non_empty_string(found: RawValue<'_>) -> Option<String> {
    found.text().filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Validates a `host:port` address.
pub fn host_port(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid_host = match bracketed {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        }
    };
    let is_valid_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    (is_valid_host && is_valid_port).then(|| text.to_owned())
}

fn describe_number_range(range: &RangeInclusive<u64>) -> String {
    format!("a whole number from {} to {}", range.start(), range.end())
}

fn describe_size_range(range: &RangeInclusive<u64>) -> String {
    let (start, end) =
        (format_in_units(*range.start(), &SIZE_UNITS), format_in_units(*range.end(), &SIZE_UNITS));
    format!("a size from {start} to {end}, such as \"256MiB\"")
}

fn format_ms(ms: u64) -> String {
    format_in_units(ms, &TIME_UNITS)
}

/// Formats a number in the largest unit that divides it.
fn format_in_units(number: u64, units: &[(&str, u64)]) -> String {
    let fits = units.iter().filter(|(_, scale)| number >= *scale && number.is_multiple_of(*scale));
    match fits.max_by_key(|(_, scale)| *scale) {
        Some((unit, scale)) => format!("{}{unit}", number / scale),
        None => number.to_string(),
    }
}

fn display_value(value: &Value) -> String {
    match value {
        Value::Table(_) => "a table".to_owned(),
        Value::Array(list) if list.iter().any(Value::is_table) => "a list of tables".to_owned(),
        value => {
            let text = value.to_string();
            match text.char_indices().nth(DISPLAY_CHARS_MAX) {
                Some((offset, _)) => format!("{}...", &text[..offset]),
                None => text,
            }
        }
    }
}

/// The Levenshtein distance.
fn edit_distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (i, letter) in one.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, other_letter) in other.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != *other_letter);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[other.len()]
}

#[cfg(test)]
mod tests;
