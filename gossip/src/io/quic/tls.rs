//! TLS for QUIC. It encrypts but does not authenticate: the Noise session inside authenticates both
//! routers, and is bound to this TLS connection. So each router uses an unverified raw public key
//! (RFC 7250), generated at startup.

use std::error::Error;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};

/// The ALPN protocol identifier. It makes a handshake fail if the remote side is a QUIC service
/// other than Weft.
const PROTOCOL: &[u8] = b"weft";
/// The server name that TLS requires. It is not verified.
pub(super) const NAME: &str = "weft";

/// The server and client configurations.
pub(super) struct Configs {
    pub(super) server: Arc<QuicServerConfig>,
    pub(super) client: Arc<QuicClientConfig>,
}

impl Configs {
    /// Creates the server and client TLS configurations, with a newly generated key.
    pub(super) fn new() -> Result<Self, Box<dyn Error + Send + Sync>> {
        let provider = Arc::new(provider());
        let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
            .map_err(|_| "cannot generate the TLS key")?;
        let key = PrivatePkcs8KeyDer::from(document.as_ref().to_vec());
        let key = provider.key_provider.load_private_key(key.into())?;
        let public = key.public_key().ok_or("cannot derive the TLS public key")?;
        let certified = Arc::new(CertifiedKey::new(vec![public.to_vec().into()], key));

        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified)));
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        server.send_tls13_tickets = 0; // connections last for days, so resumption gains nothing

        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyKey(provider)))
            .with_no_client_auth();
        client.alpn_protocols = vec![PROTOCOL.to_vec()];
        client.resumption = Resumption::disabled();

        Ok(Self {
            server: Arc::new(QuicServerConfig::try_from(server)?),
            client: Arc::new(QuicClientConfig::try_from(client)?),
        })
    }
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, and neither has the Noise session inside"
)]
fn provider() -> CryptoProvider {
    // The payload is already encrypted by the session, so the fastest cipher comes first.
    let cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    CryptoProvider {
        cipher_suites,
        ..rustls::crypto::ring::default_provider()
    }
}

/// A certificate verifier that accepts any server key. The Noise session inside TLS authenticates
/// the peer.
#[derive(Debug)]
struct AcceptAnyKey(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyKey {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
