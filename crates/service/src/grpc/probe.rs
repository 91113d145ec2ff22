//! TLS certificate probe: connects to a server and reports its certificate's validity period, or why it is untrusted.
//! Makes no RPC.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsConnector;

use crate::tcp;
use crate::tls::{Validity, client_config_without_certificate};

/// Why a server did not present a trusted certificate.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("its certificate has expired")]
    Ended,
    #[error("its certificate is not valid yet")]
    NotYetGood,
    #[error("its certificate is not valid for this name")]
    OtherName,
    #[error("its certificate is signed by an untrusted CA")]
    OtherAuthority,
    #[error("TLS handshake failed: {0}")]
    Failed(String),
    #[error("the connection attempt timed out")]
    TooSlow,
}

/// Returns the validity period of the certificate at `address` (`host:port`), if it is valid for `server_name` under
/// one of `authorities` (DER).
pub async fn probe_certificate(
    address: &str,
    server_name: &str,
    authorities: &[Vec<u8>],
    timeout: Duration,
) -> Result<Validity, ProbeError> {
    let failed = |error: &dyn std::error::Error| ProbeError::Failed(error.to_string());
    let authorities: Vec<CertificateDer<'static>> =
        authorities.iter().map(|der| CertificateDer::from(der.clone())).collect();
    let tls = client_config_without_certificate(&authorities).map_err(|error| failed(&error))?;
    let name = ServerName::try_from(server_name.to_owned()).map_err(|error| failed(&error))?;
    let handshake = tokio::time::timeout(timeout, async {
        let stream = tcp::connect(address).await?;
        TlsConnector::from(Arc::new(tls)).connect(name, stream).await
    });
    let stream =
        handshake.await.map_err(|_| ProbeError::TooSlow)?.map_err(|error| classify(&error))?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let validity = certificate.and_then(Validity::of);
    validity.ok_or_else(|| ProbeError::Failed("its certificate cannot be parsed".to_owned()))
}

/// The certificate error behind a connection failure, if any. Retrying does not help with these.
pub fn certificate_error(error: &(dyn std::error::Error + 'static)) -> Option<ProbeError> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Some(classify(error))
                .filter(|probe_error| !matches!(probe_error, ProbeError::Failed(_)));
        }
        cause = error.source();
    }
    None
}

fn classify(error: &io::Error) -> ProbeError {
    use CertificateError as E;
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(cause)) => match cause {
            E::Expired | E::ExpiredContext { .. } => ProbeError::Ended,
            E::NotValidYet | E::NotValidYetContext { .. } => ProbeError::NotYetGood,
            E::NotValidForName | E::NotValidForNameContext { .. } => ProbeError::OtherName,
            // `BadSignature` occurs when another CA has the same name.
            E::UnknownIssuer | E::BadSignature => ProbeError::OtherAuthority,
            _ => ProbeError::Failed(error.to_string()),
        },
        _ => ProbeError::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    struct Ca(CertificateDer<'static>, Issuer<'static, KeyPair>);

    fn authority() -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        Ca(certificate.der().clone(), Issuer::new(params, key))
    }

    /// Serves one connection with a certificate for `localhost` that is valid between these years.
    async fn serve(ca: &Ca, from: i32, to: i32) -> String {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(from, 1, 1);
        params.not_after = rcgen::date_time_ymd(to, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &ca.1).unwrap().der().clone();
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            // Most tests expect the handshake to fail.
            let _ = TlsAcceptor::from(Arc::new(config)).accept(stream).await;
        });
        address
    }

    #[tokio::test]
    async fn certificate_errors_are_distinguished() {
        let (ca, other_ca) = (authority(), authority());
        let rows: [(i32, i32, &str, &Ca, &str); 5] = [
            (2020, 2900, "localhost", &ca, ""),
            (2020, 2021, "localhost", &ca, "Ended"),
            (2800, 2900, "localhost", &ca, "NotYetGood"),
            (2020, 2900, "elsewhere", &ca, "OtherName"),
            (2020, 2900, "localhost", &other_ca, "OtherAuthority"),
        ];
        for (from, to, name, trusted, expected) in rows {
            let address = serve(&ca, from, to).await;
            let certificate =
                probe_certificate(&address, name, &[trusted.0.to_vec()], TIMEOUT).await;
            match certificate {
                Ok(validity) => {
                    assert_eq!(expected, "");
                    assert_eq!(validity.start_ms, 1_577_836_800_000, "the first moment of 2020");
                    assert!(validity.end_ms > validity.start_ms);
                }
                Err(error) => assert_eq!(format!("{error:?}"), expected),
            }
        }
    }

    #[tokio::test]
    async fn unresponsive_or_closed_port_is_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ca = [authority().0.to_vec()];
        let unresponsive = probe_certificate(&address, "localhost", &ca, Duration::from_millis(20));
        assert!(matches!(unresponsive.await, Err(ProbeError::TooSlow)));
        drop(listener);
        let closed = probe_certificate(&address, "localhost", &ca, TIMEOUT).await;
        assert!(matches!(closed, Err(ProbeError::Failed(_))), "{closed:?}");
    }
}
