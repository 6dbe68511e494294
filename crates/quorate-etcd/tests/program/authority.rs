//! The member serves HTTP/2 requests with the invalid authorities that clients of etcd send.

use std::io::{Read, Write};
use std::net::TcpStream;

use quorate_tcp::internals::reserve_address;
use tokio_rustls::rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES;

use super::harness::{MemberAddresses, PATIENCE, READY};
use super::tls::{client_config, make_certificates, open_stream};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// Gets `/version` once for each authority, all on one connection.
fn assert_served(mut connection: impl Read + Write) {
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    let authorities = ["a:1", "#initially=[http://a:1]", "http://a:1", "/run/etcd.sock"];
    for (stream, authority) in (1..).step_by(2).zip(authorities) {
        let length = |bytes: &[u8]| u8::try_from(bytes.len()).unwrap();
        let start = b"\x82\x86\x04\x08/version\x41";
        let authority = authority.as_bytes();
        let block = [start, &[length(authority)][..], authority].concat();
        let header = [0, 0, length(&block), HEADERS, 5, 0, 0, 0, stream];
        connection.write_all(&[&header, &*block].concat()).unwrap();
        loop {
            let mut header = [0; 9];
            connection.read_exact(&mut header).unwrap();
            let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
            connection.read_exact(&mut payload).unwrap();
            assert_ne!(header[3], RST_STREAM, "stream {stream}");
            if (header[3], header[8]) == (DATA, stream) {
                assert!(String::from_utf8(payload).unwrap().contains("etcdserver"));
                break;
            }
        }
    }
}

#[test]
fn every_authority_is_served_with_and_without_tls() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("https");
    make_certificates(dir.path(), &[&member]);
    let plain = reserve_address();
    let flags = "--cert-file tls/a.pem --key-file tls/a.key --listen-metrics-urls";
    let mut program = member.start(dir.path(), &format!("{flags} http://{plain}"));
    program.wait_for(READY);
    let socket = TcpStream::connect(plain).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_served(socket);
    let config = client_config(dir.path(), "tls/ca", None, ALL_CIPHER_SUITES);
    assert_served(open_stream(&config, &member.client));
}
