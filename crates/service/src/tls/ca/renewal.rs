//! Certificate renewal. The ID, names and key stay the same, so the key file never changes and the files can be copied
//! in any order.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, SanType, SubjectPublicKeyInfo};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::{BuiltinCa, CaError, certificate_error};
use crate::tls::process_id::{ProcessId, process_of_certificate};
use crate::tls::{TlsError, Validity, read_certificates};

/// Why a certificate cannot be renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error(transparent)]
    Read(#[from] TlsError),
    #[error("the certificate does not identify a cluster server")]
    Unnamed,
    #[error("the certificate of {peer} was not issued by this cluster's CA")]
    Foreign {
        /// The server that the certificate identifies.
        peer: ProcessId,
    },
    #[error(transparent)]
    Issue(#[from] CaError),
}

/// A server's current certificate.
#[derive(Clone, Debug)]
pub struct CurrentCertificate {
    certificate: CertificateDer<'static>,
    peer: ProcessId,
    validity: Validity,
    /// Additional hosts for the renewed certificate.
    extra_hosts: Vec<String>,
}

impl CurrentCertificate {
    /// Reads the first certificate of a file.
    pub fn read(path: &Path) -> Result<Self, RenewalError> {
        let certificate = read_certificates(path)?.swap_remove(0);
        let peer = process_of_certificate(std::slice::from_ref(&certificate));
        let (Some(peer), Some(validity)) = (peer, Validity::of(&certificate)) else {
            return Err(RenewalError::Unnamed);
        };
        Ok(Self { certificate, peer, validity, extra_hosts: Vec::new() })
    }

    pub const fn peer(&self) -> &ProcessId {
        &self.peer
    }

    /// Adds a host to the renewed certificate.
    pub fn add_host(&mut self, host: &str) {
        if !self.is_for(host) {
            self.extra_hosts.push(host.to_owned());
        }
    }

    /// Whether the certificate lists this host name or IP address literally.
    pub fn is_for(&self, host: &str) -> bool {
        let Ok((_, leaf)) = parse_x509_certificate(&self.certificate) else { return false };
        let alt_names = leaf.subject_alternative_name().ok().flatten();
        let address = host.parse::<IpAddr>().ok();
        alt_names.is_some_and(|alt_names| {
            alt_names.value.general_names.iter().any(|name| match name {
                GeneralName::DNSName(name) => name.eq_ignore_ascii_case(host),
                GeneralName::IPAddress(bytes) => address.is_some() && ip_address(bytes) == address,
                _ => false,
            })
        })
    }

    pub const fn validity(&self) -> Validity {
        self.validity
    }

    /// The midpoint of the validity period, when renewal is due.
    pub fn half(&self) -> SystemTime {
        let Validity { start_ms, end_ms } = self.validity;
        UNIX_EPOCH + Duration::from_millis(start_ms.midpoint(end_ms))
    }
}

impl BuiltinCa {
    /// Reissues a certificate with the same key and names, plus any added hosts. Rejects a certificate whose issuer is
    /// not in the CA file.
    pub fn renew(
        &self,
        current: &CurrentCertificate,
        lifetime: Duration,
    ) -> Result<String, RenewalError> {
        let peer = &current.peer;
        let foreign = || RenewalError::Foreign { peer: peer.clone() };
        let (_, leaf) =
            parse_x509_certificate(&current.certificate).map_err(|_| RenewalError::Unnamed)?;
        let is_ours = self.authorities().iter().any(|authority| {
            parse_x509_certificate(authority)
                .is_ok_and(|(_, it)| leaf.verify_signature(Some(it.public_key())).is_ok())
        });
        if !is_ours {
            return Err(foreign());
        }
        let alt_names = leaf.subject_alternative_name().ok().flatten().ok_or_else(foreign)?;
        let mut names = Vec::new();
        for name in &alt_names.value.general_names {
            names.push(match name {
                GeneralName::DNSName(name) => SanType::DnsName(
                    (*name).try_into().map_err(certificate_error("use a host name"))?,
                ),
                GeneralName::URI(uri) => SanType::URI(
                    (*uri).try_into().map_err(certificate_error("encode the peer ID"))?,
                ),
                GeneralName::IPAddress(bytes) => match ip_address(bytes) {
                    Some(address) => SanType::IpAddress(address),
                    None => continue,
                },
                // Other kinds of names are not used to identify servers.
                _ => continue,
            });
        }
        let extra_hosts = CertificateParams::new(current.extra_hosts.clone())
            .map_err(certificate_error("use a host name in a certificate"))?;
        names.extend(extra_hosts.subject_alt_names);
        let key = SubjectPublicKeyInfo::from_der(leaf.public_key().raw)
            .map_err(certificate_error("parse a certificate's key"))?;
        Ok(self.sign(&key, names, peer, lifetime)?)
    }
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests;
