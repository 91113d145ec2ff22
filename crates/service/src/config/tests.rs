use super::*;

#[derive(Debug, PartialEq)]
struct Config {
    listen: SocketAddr,
    name: String,
    verbose: bool,
    cache_bytes: u64,
    workers: u64,
    timeout: Duration,
    seeds: Vec<String>,
    tags: Vec<String>,
    key: PathBuf,
    disks: Vec<(PathBuf, u64)>,
    extra: Option<String>,
}

fn build(reader: &Reader<'_>) -> Config {
    Config {
        listen: reader.socket_addr("listen"),
        name: reader.string_or("name", "anonymous"),
        verbose: reader.bool_or("verbose", false),
        cache_bytes: reader.bytes_size("cache_bytes", 1 << 20..=1 << 40, 64 << 20),
        workers: reader.u64_in("workers", 1..=64, 4),
        timeout: reader.duration_ms("timeout_ms", 10..=60_000, 1000),
        seeds: reader.list_of_host_ports("seeds"),
        tags: reader.list_of_strings("tags"),
        key: reader.table("tls", |tls| tls.path("key")),
        disks: reader.table_list("disks", |disk| {
            (disk.path("path"), disk.required_u64_in("weight", 1..=100))
        }),
        extra: reader.optional_table("extra", |extra| extra.required_string("text")),
    }
}

fn check(text: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    parse(text, variables, "T", build).map_err(|error| error.to_string())
}

const COMPLETE: &str = r#"
listen = "127.0.0.1:7443"
name = "one"
verbose = true
cache_bytes = "256MiB"
workers = 8
timeout_ms = "30s"
seeds = ["a.example:1", "[::1]:2"]
tags = ["x", "y"]
[tls]
key = "/etc/key.pem"
[[disks]]
path = "/a"
weight = 1
[[disks]]
path = "/b"
weight = 2
[extra]
text = "more"
"#;

const MINIMAL: &str = "listen = '[::]:1'\ntls.key = 'k'";

#[test]
fn reads_every_value_type() {
    let config = check(COMPLETE, &[]).unwrap();
    assert_eq!(
        config,
        Config {
            listen: "127.0.0.1:7443".parse().unwrap(),
            name: "one".into(),
            verbose: true,
            cache_bytes: 256 << 20,
            workers: 8,
            timeout: Duration::from_secs(30),
            seeds: vec!["a.example:1".into(), "[::1]:2".into()],
            tags: vec!["x".into(), "y".into()],
            key: "/etc/key.pem".into(),
            disks: vec![("/a".into(), 1), ("/b".into(), 2)],
            extra: Some("more".into()),
        }
    );
}

#[test]
fn absent_keys_use_defaults() {
    let config = check(MINIMAL, &[]).unwrap();
    assert_eq!(
        (config.name.as_str(), config.workers, config.cache_bytes),
        ("anonymous", 4, 64 << 20)
    );
    assert_eq!(config.timeout, Duration::from_secs(1));
    assert!(
        !config.verbose
            && config.seeds.is_empty()
            && config.disks.is_empty()
            && config.extra.is_none()
    );
}

#[test]
fn variables_override_file() {
    let variables = [
        ("T__WORKERS", "9"),
        ("T__VERBOSE", "false"),
        ("T__CACHE_BYTES", "2097152"),
        ("T__TIMEOUT_MS", "250"),
        ("T__TLS__KEY", "/other.pem"),
        ("T__TAGS", "a, b,c"),
        ("T__SEEDS", ""),
        ("T__EXTRA__TEXT", "5"),
        // Ignored: a variable that Kubernetes sets for a service, and one with another prefix.
        ("T_PORT", "tcp://10.0.0.1:7443"),
        ("TT__WORKERS", "1"),
    ];
    let config = check(COMPLETE, &variables).unwrap();
    assert_eq!((config.workers, config.verbose, config.cache_bytes), (9, false, 2 << 20));
    assert_eq!((config.timeout, config.key), (Duration::from_millis(250), "/other.pem".into()));
    assert_eq!((config.tags, config.seeds), (vec!["a".into(), "b".into(), "c".into()], vec![]));
    assert_eq!(config.extra.as_deref(), Some("5"));
    // Environment variables alone are a valid configuration.
    check("", &[("T__LISTEN", "0.0.0.0:1"), ("T__TLS__KEY", "k")]).unwrap();
}

#[test]
fn sizes_and_durations_accept_units() {
    let config = check(&format!("cache_bytes = '1.5G'\n{MINIMAL}"), &[("T__TIMEOUT_MS", "0.5m")]);
    let config = config.unwrap();
    assert_eq!((config.cache_bytes, config.timeout), (3 << 29, Duration::from_secs(30)));
}

#[test]
fn list_variable_accepts_array_or_commas() {
    for list in ["[::1]:2, a:1", r#"["[::1]:2", "a:1"]"#, " ['[::1]:2','a:1'] "] {
        assert_eq!(check(MINIMAL, &[("T__SEEDS", list)]).unwrap().seeds, ["[::1]:2", "a:1"]);
    }
    assert!(check(MINIMAL, &[("T__TAGS", "[]")]).unwrap().tags.is_empty());
    assert!(check(MINIMAL, &[("T__TAGS", "[1]")]).is_err());
}

#[test]
fn three_faults_are_reported_together() {
    let text = "listen = 'localhost'\nworkes = 3\n[tls]\n";
    assert_eq!(
        check(text, &[]).unwrap_err(),
        "listen: invalid value \"localhost\", expected an IP address with a port, such as \"0.0.0.0:7443\"\n\
         tls.key: missing, expected a path\n\
         workes: unknown key, did you mean workers?"
    );
}

#[test]
fn faults_report_key_value_and_expectation() {
    let size = "expected a size from 1MiB to 1TiB, such as \"256MiB\"";
    let time =
        "expected a duration from 10ms to 1m, such as 1500 (milliseconds), \"30s\" or \"12h\"";
    let long = "x".repeat(100);
    for (line, expected) in [
        ("workers = 65", "workers: invalid value 65, expected a whole number from 1 to 64".to_owned()),
        ("workers = '8'", "workers: invalid value \"8\", expected a whole number from 1 to 64".to_owned()),
        ("workers = -1", "workers: invalid value -1, expected a whole number from 1 to 64".to_owned()),
        ("workers = 1.5", "workers: invalid value 1.5, expected a whole number from 1 to 64".to_owned()),
        ("cache_bytes = '1KiB'", format!("cache_bytes: invalid value \"1KiB\", {size}")),
        ("cache_bytes = '5XB'", format!("cache_bytes: invalid value \"5XB\", {size}")),
        ("cache_bytes = '-5MiB'", format!("cache_bytes: invalid value \"-5MiB\", {size}")),
        ("cache_bytes = 'MiB'", format!("cache_bytes: invalid value \"MiB\", {size}")),
        ("cache_bytes = '99999999999999TiB'", format!("cache_bytes: invalid value \"99999999999999TiB\", {size}")),
        ("timeout_ms = '2h'", format!("timeout_ms: invalid value \"2h\", {time}")),
        ("timeout_ms = 9", format!("timeout_ms: invalid value 9, {time}")),
        ("verbose = 1", "verbose: invalid value 1, expected true or false".to_owned()),
        ("name = ''", "name: invalid value \"\", expected a string".to_owned()),
        (
            "seeds = ['a:1', 'b']",
            "seeds: invalid value [\"a:1\", \"b\"], expected a list of addresses such as [\"node-0.example:7443\"]".to_owned(),
        ),
        ("tags = 'a,b'", "tags: invalid value \"a,b\", expected a list of strings".to_owned()),
        ("disks = 3", "disks: invalid value 3, expected a list of at most 1024 tables, [[disks]]".to_owned()),
        (
            "disks = [{ path = 'a', weight = 1 }, { path = 'b', wieght = 1 }]",
            "disks[1].weight: missing, expected a whole number from 1 to 100\n\
             disks[1].wieght: unknown key, did you mean disks[1].weight?"
                .to_owned(),
        ),
        ("extra = {}", "extra.text: missing, expected a string".to_owned()),
        ("zzz = {}", "zzz: unknown key".to_owned()),
        (
            &format!("workers = '{long}'"),
            format!("workers: invalid value \"{}..., expected a whole number from 1 to 64", &long[..DISPLAY_CHARS_MAX - 1]),
        ),
    ] {
        assert_eq!(check(&format!("{line}\n{MINIMAL}"), &[]).unwrap_err(), expected, "{line}");
    }
}

#[test]
fn faults_name_source_variable() {
    for (variable, expected) in [
        (
            ("T__WORKERS", "many"),
            "workers: invalid value \"many\", expected a whole number from 1 to 64 (set by T__WORKERS)",
        ),
        (("T__WORKRES", "2"), "workres: unknown key, did you mean workers? (set by T__WORKRES)"),
        (("T__TSL__KEY", "k"), "tsl.key: unknown key (set by T__TSL__KEY)"),
        (
            ("T__LISTEN__PORT", "2"),
            "listen.port: invalid value \"2\", expected listen to be a table, but the file sets it to another type \
             (set by T__LISTEN__PORT)",
        ),
    ] {
        assert_eq!(check(MINIMAL, &[variable]).unwrap_err(), expected);
    }
}

#[test]
fn syntax_and_read_errors_are_reported() {
    let error = check("listen", &[]).unwrap_err();
    assert!(
        error.starts_with("the configuration is not valid TOML: ") && error.contains("line 1"),
        "{error}"
    );
    let missing_file_error =
        read(Some(Path::new("/nonexistent/coffer.toml")), "T", build).unwrap_err();
    assert!(
        matches!(missing_file_error, ConfigError::Read { .. })
            && missing_file_error.to_string().contains("coffer.toml")
    );
}

#[test]
fn caller_can_add_custom_fault() {
    let error = parse("a = 1\nb = 2", [], "T", |reader| {
        let (a, b) = (reader.u64_in("a", 0..=9, 0), reader.u64_in("b", 0..=9, 0));
        if a < b {
            reader.fault("a", "not less than b");
        }
    })
    .unwrap_err();
    assert_eq!(error.to_string(), "a: invalid value 1, expected not less than b");
}

#[test]
fn relative_paths_resolve_against_file_directory() {
    let text = "relative = \"tls/key\"\nabsolute = \"/tls/key\"\nvariable = \"tls/key\"\n";
    let variables = [("T__VARIABLE".to_owned(), "other/key".to_owned())];
    let read = |reader: &Reader<'_>| {
        ["relative", "absolute", "variable"].map(|key| reader.path(key).display().to_string())
    };
    let paths = parse_in(Some(Path::new("/etc/coffer")), text, variables, "T", read).unwrap();
    assert_eq!(paths, ["/etc/coffer/tls/key", "/tls/key", "other/key"]);
}

/// Accepts UTF-8 and UTF-16 with byte order marks, and explains other encodings and stray whitespace.
#[test]
fn common_file_encodings_are_accepted() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("config.toml");
    let read = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let name = super::read(Some(&file), "TEST", |reader| reader.required_string("name"));
        name.map_err(|error| match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        })
    };
    let text = "# für uns\r\nname = \"büro\"\r\n";
    let units: Vec<u16> = text.encode_utf16().collect();
    let utf16_le = units.iter().flat_map(|unit| unit.to_le_bytes());
    let utf16_be = units.iter().flat_map(|unit| unit.to_be_bytes());
    let encodings: [Vec<u8>; 4] = [
        text.into(),
        [b"\xef\xbb\xbf", text.as_bytes()].concat(),
        [0xff, 0xfe].into_iter().chain(utf16_le).collect(),
        [0xfe, 0xff].into_iter().chain(utf16_be).collect(),
    ];
    for bytes in encodings {
        assert_eq!(read(&bytes).as_deref(), Ok("büro"), "{bytes:?}");
    }
    let latin1_error = read(b"name = \"office\"\n# f\xfcr uns\n").unwrap_err();
    assert!(latin1_error.contains("line 2 ") && latin1_error.contains("UTF-8"), "{latin1_error}");
    let whitespace_error = read("name =\u{a0}\"office\"\n".as_bytes()).unwrap_err();
    assert!(
        whitespace_error.contains("config.toml") && whitespace_error.contains("U+00A0"),
        "{whitespace_error}"
    );
}
