//! `coffer dev --monitor`: writes Prometheus and Grafana configuration to the cluster directory.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use coffer_service::files::write_atomically;

use crate::provision::bootstrap::ClusterSpec;
use crate::ui::output::shell_word;

const FOLDER: &str = "monitoring";
const WORLD_READABLE: u32 = 0o644;
const RULES: &str = include_str!("../../../../../deploy/helm/coffer/monitoring/rules.yaml");
const DASHBOARDS: [(&str, &str); 4] = [
    ("overview", include_str!("../../../../../deploy/helm/coffer/monitoring/boards/overview.json")),
    ("raft", include_str!("../../../../../deploy/helm/coffer/monitoring/boards/raft.json")),
    ("security", include_str!("../../../../../deploy/helm/coffer/monitoring/boards/security.json")),
    ("storage", include_str!("../../../../../deploy/helm/coffer/monitoring/boards/storage.json")),
];

/// Writes the configuration and returns the commands that start Prometheus and Grafana.
pub(super) fn write(dir: &Path, spec: &ClusterSpec) -> Result<[String; 2]> {
    let folder = dir.join(FOLDER);
    let dashboards = folder.join("boards");
    let targets = spec.processes.iter().filter_map(|process| process.health);
    let targets: Vec<String> = targets.map(|address| format!("\"{address}\"")).collect();
    let prometheus = format!(
        "global: {{scrape_interval: 5s, evaluation_interval: 5s}}\nrule_files: [rules.yaml]\nscrape_configs:\n  - \
         job_name: coffer\n    static_configs:\n      - targets: [{}]\n",
        targets.join(", ")
    );
    let source = "apiVersion: 1\ndatasources:\n  - {name: Prometheus, type: prometheus, access: proxy, url: \
                  \"http://127.0.0.1:9090\", isDefault: true}\n";
    // A JSON string is also a valid YAML string.
    let path = serde_json::to_string(&dashboards.display().to_string())?;
    let provider = format!(
        "apiVersion: 1\nproviders:\n  - {{name: Coffer, folder: Coffer, options: {{path: {path}}}}}\n"
    );
    let mut files = vec![
        ("prometheus.yml".to_owned(), prometheus.as_str()),
        ("rules.yaml".to_owned(), RULES),
        ("grafana/datasources/coffer.yaml".to_owned(), source),
        ("grafana/dashboards/coffer.yaml".to_owned(), &provider),
    ];
    files.extend(DASHBOARDS.map(|(name, dashboard)| (format!("boards/{name}.json"), dashboard)));
    for (name, text) in files {
        let path = folder.join(name);
        let parent = path.parent().unwrap_or(&folder);
        fs::create_dir_all(parent)
            .with_context(|| format!("cannot create {}", parent.display()))?;
        write_atomically(&path, text.as_bytes(), WORLD_READABLE)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    let folder = shell_word(&folder.display().to_string());
    Ok([
        format!(
            "prometheus --web.listen-address=127.0.0.1:9090 --config.file={folder}/prometheus.yml \
             --storage.tsdb.path={folder}/data"
        ),
        format!(
            "GF_PATHS_PROVISIONING={folder}/grafana GF_PATHS_DATA={folder}/grafana/data GF_PATHS_LOGS={folder}/grafana/logs \
             GF_PATHS_PLUGINS={folder}/grafana/data/plugins GF_SERVER_HTTP_ADDR=127.0.0.1 grafana server --homepath /usr/share/grafana"
        ),
    ])
}
