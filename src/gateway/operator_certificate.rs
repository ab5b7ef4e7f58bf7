//! A server certificate that the operator supplies, for example from a public CA.
//!
//! The files are read again when they change, so a renewal needs no restart. While they are unusable, as between
//! replacing the certificate and replacing the key, the previous certificate stays in use.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use nodenomad_net::tls;

/// The PEM files of a certificate chain and its key.
#[derive(Debug)]
pub struct OperatorCertificate {
    files: [PathBuf; 2],
    loaded: Mutex<(Modified, Arc<CertifiedKey>)>,
}

/// The inode and the change time of each file. Tools that install a certificate may preserve its modification time.
type Modified = [Option<(u64, i64, i64)>; 2];

/// Why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot read a PEM {what} from {}", file.display())]
    File { what: &'static str, file: PathBuf, source: pem::Error },
    #[error("the key does not belong to the first certificate, or its type is not supported")]
    Key(#[from] rustls::Error),
}

impl OperatorCertificate {
    pub fn open(certificate: PathBuf, key: PathBuf) -> Result<Arc<OperatorCertificate>, CertificateError> {
        let files = [certificate, key];
        let loaded = Mutex::new((modified(&files), read(&files)?));
        Ok(Arc::new(OperatorCertificate { files, loaded }))
    }
}

impl ResolvesServerCert for OperatorCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (modified, mut loaded) = (modified(&self.files), self.loaded.lock());
        if std::mem::replace(&mut loaded.0, modified) != modified {
            match read(&self.files) {
                Ok(renewed) => loaded.1 = renewed,
                Err(error) => tracing::warn!(%error, "the gateways keep their previous TLS certificate"),
            }
        }
        Some(Arc::clone(&loaded.1))
    }
}

fn modified(files: &[PathBuf; 2]) -> Modified {
    files.each_ref().map(|file| file.metadata().ok().map(|it| (it.ino(), it.ctime(), it.ctime_nsec())))
}

fn read([certificate, key]: &[PathBuf; 2]) -> Result<Arc<CertifiedKey>, CertificateError> {
    let failed = |what, file: &Path, source| CertificateError::File { what, file: file.to_owned(), source };
    let chain = CertificateDer::pem_file_iter(certificate)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .and_then(|chain| if chain.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(chain) })
        .map_err(|source| failed("certificate", certificate, source))?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|source| failed("private key", key, source))?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &tls::provider())?))
}
