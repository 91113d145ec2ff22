//! A fake Kubernetes API server for the chart's hook: Secrets and listings in one namespace, authorised by the
//! release's Roles.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use coffer_chaos::noise;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::process_id::ProcessId;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::rendered::{NAMESPACE, Rendered};

/// Maximum request body size, larger than any Secret.
const BODY_BYTES_MAX: usize = 1 << 20;

/// The API server's CA and objects.
pub(crate) struct Api {
    authority: BuiltinCa,
    state: Mutex<ApiState>,
}

#[derive(Default)]
struct ApiState {
    secrets: BTreeMap<String, Secret>,
    roles: Vec<Role>,
    bindings: Vec<RoleBinding>,
    /// The namespace's objects other than Secrets, by resource name.
    listed: BTreeMap<&'static str, Vec<Value>>,
    /// Service accounts by token.
    tokens: BTreeMap<String, String>,
}

impl Api {
    pub(crate) fn new() -> Result<Arc<Self>> {
        Ok(Arc::new(Self { authority: BuiltinCa::ephemeral()?, state: Mutex::default() }))
    }

    pub(crate) fn apply(&self, rendered: &Rendered) {
        let mut state = self.state.lock();
        state.roles = rendered.roles.clone();
        state.bindings = rendered.bindings.clone();
    }

    pub(crate) fn certificate(&self) -> &str {
        self.authority.certificate_pem()
    }

    /// Issues a token for a service account.
    pub(crate) fn token(&self, account: &str) -> String {
        let mut state = self.state.lock();
        let bytes = noise(state.tokens.len() as u64 + 1, 32);
        let token: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        state.tokens.insert(token.clone(), account.to_owned());
        token
    }

    pub(crate) fn secret(&self, name: &str) -> Option<BTreeMap<String, ByteString>> {
        self.state.lock().secrets.get(name).map(|secret| secret.data.clone().unwrap_or_default())
    }

    /// Removes or replaces a Secret, and returns the previous one.
    pub(crate) fn swap_secret(&self, name: &str, replacement: Option<Secret>) -> Option<Secret> {
        let mut state = self.state.lock();
        let previous = state.secrets.remove(name);
        state.secrets.extend(replacement.map(|secret| (name.to_owned(), secret)));
        previous
    }

    /// Sets the objects that listing `resource` returns.
    pub(crate) fn list(&self, resource: &'static str, objects: Vec<Value>) {
        self.state.lock().listed.insert(resource, objects);
    }

    /// Serves at this address until the runtime shuts down.
    pub(crate) async fn serve(self: Arc<Self>, address: SocketAddr) -> Result<()> {
        let names = [&address.ip().to_string(), "kubernetes.default.svc"];
        let issued = self.authority.issue(&names, &ProcessId::new("gateway", [0; 16])?)?;
        let chain = vec![CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes())?];
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes())?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind(address).await?;
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (api, acceptor) = (Arc::clone(&self), acceptor.clone());
                tokio::spawn(async move {
                    let stream = acceptor.accept(stream).await?;
                    api.serve_request(stream).await
                });
            }
        });
        Ok(())
    }

    async fn serve_request(&self, stream: impl AsyncReadExt + AsyncWriteExt + Unpin) -> Result<()> {
        let mut stream = BufReader::new(stream);
        let (mut head, mut length, mut token) = (String::new(), 0, String::new());
        stream.read_line(&mut head).await?;
        loop {
            let mut line = String::new();
            ensure!(stream.read_line(&mut line).await? > 0, "the request ends too early");
            let Some((name, value)) = line.trim().split_once(':') else { break };
            match name.to_ascii_lowercase().as_str() {
                "content-length" => length = value.trim().parse()?,
                "authorization" => {
                    value.trim().trim_start_matches("Bearer ").clone_into(&mut token)
                }
                _ => {}
            }
        }
        ensure!(length <= BODY_BYTES_MAX, "the request is too large");
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        let mut words = head.split_whitespace();
        let (method, uri) = (words.next().context("a method")?, words.next().context("a path")?);
        let path = uri.split('?').next().unwrap_or_default();
        let (status, response) = self.respond(method, path, &token, &body)?;
        let response = serde_json::to_vec(&response)?;
        let head = format!(
            "HTTP/1.1 {status} -\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
            response.len()
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(&response).await?;
        stream.flush().await?;
        Ok(stream.shutdown().await?)
    }

    fn respond(&self, method: &str, path: &str, token: &str, body: &[u8]) -> Result<(u16, Value)> {
        let mut state = self.state.lock();
        let Some(account) = state.tokens.get(token) else {
            return Ok(error_response(401, "Unauthorized"));
        };
        let secrets_path = format!("/api/v1/namespaces/{NAMESPACE}/secrets");
        if let Some((_, resource)) = path.split_once(&format!("/namespaces/{NAMESPACE}/"))
            && let Some(items) = state.listed.get(resource)
        {
            let allowed = method == "GET" && state.allows(account, "list", resource, None);
            let list = json!({ "metadata": {}, "items": items });
            return Ok(if allowed { (200, list) } else { error_response(403, "Forbidden") });
        }
        if let ("GET", Some((_, name))) = (method, path.split_once("/configmaps/"))
            && state.allows(account, "get", "configmaps", Some(name))
        {
            let mut maps = state.listed.get("configmaps").into_iter().flatten();
            let found = maps.find(|map| map["metadata"]["name"] == name);
            return Ok(
                found.map_or_else(|| error_response(404, "NotFound"), |map| (200, map.clone()))
            );
        }
        match (method, path.strip_prefix(&secrets_path)) {
            ("GET", Some(rest)) if rest.starts_with('/') => {
                let name = &rest[1..];
                if !state.allows(account, "get", "secrets", Some(name)) {
                    return Ok(error_response(403, "Forbidden"));
                }
                match state.secrets.get(name) {
                    Some(secret) => Ok((200, serde_json::to_value(secret)?)),
                    None => Ok(error_response(404, "NotFound")),
                }
            }
            ("POST", Some("")) => {
                if !state.allows(account, "create", "secrets", None) {
                    return Ok(error_response(403, "Forbidden"));
                }
                let secret: Secret = serde_json::from_slice(body)?;
                let name = secret.metadata.name.clone().context("a Secret has a name")?;
                if state.secrets.contains_key(&name) {
                    return Ok(error_response(409, "AlreadyExists"));
                }
                state.secrets.insert(name, secret.clone());
                Ok((201, serde_json::to_value(secret)?))
            }
            _ => Ok(error_response(403, "Forbidden")),
        }
    }
}

impl ApiState {
    fn allows(&self, account: &str, verb: &str, resource: &str, name: Option<&str>) -> bool {
        let bound = self.bindings.iter().filter(|binding| {
            let mut subjects = binding.subjects.iter().flatten();
            subjects.any(|it| it.kind == "ServiceAccount" && it.name == account)
        });
        let has =
            |list: &Option<Vec<String>>, word: &str| list.iter().flatten().any(|it| it == word);
        bound
            .filter_map(|binding| {
                let named =
                    |role: &&Role| role.metadata.name.as_ref() == Some(&binding.role_ref.name);
                self.roles.iter().find(named)
            })
            .flat_map(|role| role.rules.iter().flatten())
            .any(|rule| {
                let for_name = rule
                    .resource_names
                    .as_ref()
                    .is_none_or(|names| name.is_some_and(|name| names.iter().any(|it| it == name)));
                rule.verbs.iter().any(|it| it == verb) && has(&rule.resources, resource) && for_name
            })
    }
}

fn error_response(code: u16, reason: &str) -> (u16, Value) {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": reason, "reason": reason, "code": code,
    });
    (code, status)
}
