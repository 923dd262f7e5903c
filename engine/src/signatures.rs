//! Signatures that ring cannot make or check, which Python's `cryptography` does instead.
//!
//! Ring signs only with RSA keys of the most common sizes and exponents, and webpki rejects certificates with RSA-PSS
//! keys or critical extensions that it does not know. Aioquic accepts them, and both engines must accept the same.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use rustls::sign::{Signer, SigningKey};
use rustls::{DigitallySignedStruct, Error, SignatureAlgorithm, SignatureScheme};

/// The one scheme for RSA that TLS 1.3 requires (RFC 8446, 9.1).
const RSA_SCHEME: SignatureScheme = SignatureScheme::RSA_PSS_SHA256;

/// An RSA key in Python: a function that returns the signature of a message.
#[derive(Clone, Debug)]
pub struct PythonKey(pub Arc<Py<PyAny>>);

impl SigningKey for PythonKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&RSA_SCHEME).then(|| Box::new(self.clone()) as _)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

impl Signer for PythonKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = Python::attach(|py| self.0.call1(py, (PyBytes::new(py, message),))?.extract(py));
        signature.map_err(|error: PyErr| Error::General(error.to_string()))
    }

    fn scheme(&self) -> SignatureScheme {
        RSA_SCHEME
    }
}

/// Checks a signature that rustls has rejected.
pub trait FallbackVerifier: std::fmt::Debug + Send + Sync {
    fn accepts(&self, certificate: &[u8], message: &[u8], signed: &DigitallySignedStruct) -> bool;
}

/// A function in Python that checks a signature: it takes the certificate, the scheme, the message and the signature.
#[derive(Debug)]
pub struct PythonVerifier(pub Py<PyAny>);

impl FallbackVerifier for PythonVerifier {
    /// Whether the function returns `True`; any other result, and any exception, means no.
    fn accepts(&self, certificate: &[u8], message: &[u8], signed: &DigitallySignedStruct) -> bool {
        Python::attach(|py| {
            let bytes = |data| PyBytes::new(py, data);
            let scheme = u16::from(signed.scheme);
            let arguments = (bytes(certificate), scheme, bytes(message), bytes(signed.signature()));
            let result = self.0.call1(py, arguments);
            result.is_ok_and(|result| result.extract(py).unwrap_or(false))
        })
    }
}
