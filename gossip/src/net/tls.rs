//! TLS 1.3 with node keys as raw public keys (RFC 7250): no certificates, no tickets, no 0-RTT.
//!
//! The handshake proves only that the peer has the private key. The admission chain in the first
//! message proves that the key belongs to a member.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{IdleTimeout, TransportConfig, VarInt};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    SignatureScheme,
};

use super::levels;
use crate::keys::{NodeKey, PublicKey};

/// The QUIC configurations of one node key.
pub(super) struct TlsConfig {
    pub(super) server: quinn::ServerConfig,
    pub(super) client: quinn::ClientConfig,
}

#[expect(
    deprecated,
    reason = "for lacking post-quantum key exchange; boringtun links ring already"
)]
fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

impl TlsConfig {
    pub(super) fn new(key: &NodeKey) -> Self {
        Self::with_protocols(key, levels::protocols())
    }

    /// Builds the configurations with these ALPN identifiers, the preferred one first.
    pub(super) fn with_protocols(key: &NodeKey, alpn: Vec<Vec<u8>>) -> Self {
        let provider = Arc::new(crypto_provider());
        let verifier = Arc::new(RawKeyVerifier { provider: provider.clone() });
        let certified = Arc::new(certified_key(key, &provider));

        let mut server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(Arc::new(rustls::server::AlwaysResolvesServerRawPublicKeys::new(
                certified.clone(),
            )));
        server.alpn_protocols = alpn.clone();
        server.send_tls13_tickets = 0;

        let mut client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(
                rustls::client::AlwaysResolvesClientRawPublicKeys::new(certified),
            ));
        client.alpn_protocols = alpn;
        client.resumption = rustls::client::Resumption::disabled();
        client.enable_sni = false;

        let transport = Arc::new(transport());
        let server = QuicServerConfig::try_from(server).expect("ring has QUIC's initial suite");
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(server));
        server
            .migration(false)
            .max_incoming(MAX_INCOMING)
            .incoming_buffer_size(INCOMING_BUFFER)
            .incoming_buffer_size_total(INCOMING_BUFFERS)
            .transport_config(transport.clone());
        let client = QuicClientConfig::try_from(client).expect("ring has QUIC's initial suite");
        let mut client = quinn::ClientConfig::new(Arc::new(client));
        client.transport_config(transport);
        Self { server, client }
    }
}

/// The key that the handshake proved the peer to hold.
pub(super) fn peer_key(connection: &quinn::Connection) -> Option<PublicKey> {
    let identity = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    spki_key(identity.first()?)
}

/// The TLS server name of every node. Only the key identifies a peer.
pub(super) const SERVER_NAME: &str = "overlayd";

#[derive(Debug)]
struct RawKeyVerifier {
    provider: Arc<CryptoProvider>,
}

impl RawKeyVerifier {
    fn check(key: &CertificateDer<'_>) -> Result<(), Error> {
        match spki_key(key) {
            Some(_) => Ok(()),
            None => Err(Error::InvalidCertificate(CertificateError::BadEncoding)),
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
    }
}

impl ServerCertVerifier for RawKeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::check(end_entity).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for RawKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

fn certified_key(key: &NodeKey, provider: &CryptoProvider) -> CertifiedKey {
    let pkcs8 = [&PKCS8_PREFIX[..], key.seed()].concat();
    let private = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8));
    let signer =
        provider.key_provider.load_private_key(private).expect("a well-formed Ed25519 key");
    let spki = [&SPKI_PREFIX[..], &key.public().0].concat();
    CertifiedKey::new(vec![CertificateDer::from(spki)], signer)
}

fn spki_key(spki: &[u8]) -> Option<PublicKey> {
    spki.strip_prefix(&SPKI_PREFIX)?.try_into().ok().map(PublicKey)
}

/// Raises the stream and flow-control limits for a peer that is authenticated as a member.
pub(super) fn widen(connection: &quinn::Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(MAX_STREAMS));
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(MAX_STREAMS));
    connection.set_receive_window(VarInt::from_u32(MEMBER_WINDOW));
}

/// The initial limits for every peer. They are low, because unread data takes memory before the
/// peer is authenticated.
fn transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(GUEST_STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .receive_window(VarInt::from_u32(GUEST_WINDOW))
        .send_window(SEND_WINDOW)
        .max_idle_timeout(Some(IdleTimeout::try_from(IDLE).expect("well below 2^62 ms")))
        .keep_alive_interval(None)
        .datagram_receive_buffer_size(None);
    transport
}

/// An Ed25519 `SubjectPublicKeyInfo` up to the key itself (RFC 8410, section 4).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0];
/// An Ed25519 `OneAsymmetricKey` up to the seed itself (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// The maximum number of concurrent streams of each type from a member.
const MAX_STREAMS: u32 = 64;
/// Bidirectional streams of a non-member: the hello and the join exchange.
const GUEST_STREAMS: u32 = 2;
/// The receive window of a connection, in bytes.
const GUEST_WINDOW: u32 = 128 * 1024;
const MEMBER_WINDOW: u32 = 4 * 1024 * 1024;
/// The maximum number of unacknowledged bytes buffered for a peer.
const SEND_WINDOW: u64 = 4 * 1024 * 1024;
/// The buffer limits for connections that are not accepted yet, in bytes: for each, and in total.
const INCOMING_BUFFER: u64 = 16 * 1024;
const INCOMING_BUFFERS: u64 = 1024 * 1024;
/// The idle timeout of a connection.
const IDLE: Duration = Duration::from_secs(30);
/// The maximum number of connections that wait to be accepted.
const MAX_INCOMING: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_survives_its_spki_and_other_bytes_are_no_key() {
        let key = NodeKey::from_seed([3; 32]);
        let provider = crypto_provider();
        let certified = certified_key(&key, &provider);
        assert_eq!(spki_key(&certified.cert[0]), Some(key.public()));
        assert_eq!(spki_key(&certified.cert[0][1..]), None);
        assert_eq!(spki_key(&[0x30; 44]), None);
    }
}
