//! Parses PROXY protocol headers (versions 1 and 2), which a load balancer sends first on a connection to pass on the client's address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The start of every version 2 header. No Redis client sends these bytes first.
const PROXY_V2_SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Size of the fixed part of a version 2 header, which its length field does not count.
const PROXY_V2_FIXED_BYTES: usize = 16;
/// Size of the shortest valid header in either version.
const PROXY_HEADER_MIN_BYTES: usize = b"PROXY UNKNOWN\r\n".len();
/// Maximum size of a version 1 header, including CRLF.
const PROXY_V1_MAX_BYTES: usize = 107;
/// Maximum accepted size of a version 2 header, including the addresses and any extensions (TLVs).
const PROXY_V2_MAX_BYTES: usize = PROXY_V2_FIXED_BYTES + 2048;

/// The origin of a connection according to its PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxiedOrigin {
    /// A client at the address `from` connected to the address `to`.
    Client { from: SocketAddr, to: SocketAddr },
    /// The header names no client, as for the load balancer's health checks. The socket's own addresses apply.
    Local,
}

/// The result of parsing the bytes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHeaderParse {
    /// At least this many more bytes are needed.
    Incomplete(usize),
    /// The header is complete. No byte after it was examined.
    Complete(ProxiedOrigin),
}

/// The received bytes are not a valid PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid PROXY header")]
pub struct InvalidHeader;

/// Parses a possibly incomplete header. A caller that reads only as many bytes as [`ProxyHeaderParse::Incomplete`] asks for never consumes client
/// data.
pub fn parse_proxy_header(bytes: &[u8]) -> Result<ProxyHeaderParse, InvalidHeader> {
    if bytes.is_empty() {
        return Ok(ProxyHeaderParse::Incomplete(PROXY_HEADER_MIN_BYTES));
    }
    let may_start_with = |signature: &[u8]| bytes.starts_with(signature) || signature.starts_with(bytes);
    if may_start_with(&PROXY_V2_SIGNATURE) {
        return parse_proxy_v2(bytes);
    }
    if may_start_with(b"PROXY ") { parse_proxy_v1(bytes) } else { Err(InvalidHeader) }
}

fn parse_proxy_v2(bytes: &[u8]) -> Result<ProxyHeaderParse, InvalidHeader> {
    let Some((fixed, rest)) = bytes.split_at_checked(PROXY_V2_FIXED_BYTES) else {
        return Ok(ProxyHeaderParse::Incomplete(PROXY_V2_FIXED_BYTES - bytes.len()));
    };
    let length = usize::from(u16::from_be_bytes([fixed[14], fixed[15]]));
    if PROXY_V2_FIXED_BYTES + length > PROXY_V2_MAX_BYTES || fixed[12] >> 4 != 2 {
        return Err(InvalidHeader);
    }
    if rest.len() < length {
        return Ok(ProxyHeaderParse::Incomplete(length - rest.len()));
    }
    let source = match (fixed[12] & 0xf, fixed[13], rest) {
        (0, _, _) => ProxiedOrigin::Local,
        (1, 0x11, &[a, b, c, d, e, f, g, h, p, q, r, s, ..]) => ProxiedOrigin::Client {
            from: SocketAddr::new(Ipv4Addr::new(a, b, c, d).into(), u16::from_be_bytes([p, q])),
            to: SocketAddr::new(Ipv4Addr::new(e, f, g, h).into(), u16::from_be_bytes([r, s])),
        },
        (1, 0x21, rest) if rest.len() >= 36 => {
            let address =
                |at: usize| <[u8; 16]>::try_from(&rest[at..at + 16]).map(Ipv6Addr::from).map_err(|_| InvalidHeader);
            let port = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
            ProxiedOrigin::Client {
                from: SocketAddr::new(address(0)?.into(), port(32)),
                to: SocketAddr::new(address(16)?.into(), port(34)),
            }
        }
        (1, 0x11 | 0x21, _) => return Err(InvalidHeader),
        (1, _, _) => ProxiedOrigin::Local,
        _ => return Err(InvalidHeader),
    };
    Ok(ProxyHeaderParse::Complete(source))
}

fn parse_proxy_v1(bytes: &[u8]) -> Result<ProxyHeaderParse, InvalidHeader> {
    let Some(line) = bytes.strip_suffix(b"\r\n") else {
        let is_invalid = bytes.len() >= PROXY_V1_MAX_BYTES || bytes.contains(&b'\n');
        return if is_invalid {
            Err(InvalidHeader)
        } else {
            Ok(ProxyHeaderParse::Incomplete(min_missing_header_bytes(bytes)))
        };
    };
    let line = std::str::from_utf8(line).map_err(|_| InvalidHeader)?;
    let fields: Vec<&str> = line.split(' ').collect();
    match fields[..] {
        ["PROXY", "UNKNOWN", ..] => Ok(ProxyHeaderParse::Complete(ProxiedOrigin::Local)),
        ["PROXY", family @ ("TCP4" | "TCP6"), from, to, from_port, to_port] => {
            let parse_address = |address: &str, port: &str| {
                let address: IpAddr = address.parse().map_err(|_| InvalidHeader)?;
                let is_decimal = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
                let port = port.parse().ok().filter(|_| is_decimal).ok_or(InvalidHeader)?;
                (address.is_ipv4() == (family == "TCP4")).then(|| SocketAddr::new(address, port)).ok_or(InvalidHeader)
            };
            let from = parse_address(from, from_port)?;
            let to = parse_address(to, to_port)?;
            Ok(ProxyHeaderParse::Complete(ProxiedOrigin::Client { from, to }))
        }
        _ => Err(InvalidHeader),
    }
}

/// A lower bound on the bytes still missing from a version 1 header, so that the caller never reads past its end.
fn min_missing_header_bytes(bytes: &[u8]) -> usize {
    let terminator_len = if bytes.ends_with(b"\r") { 1 } else { 2 };
    PROXY_HEADER_MIN_BYTES.saturating_sub(bytes.len()).max(terminator_len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(from: &str, to: &str) -> Result<ProxyHeaderParse, InvalidHeader> {
        Ok(ProxyHeaderParse::Complete(ProxiedOrigin::Client {
            from: from.parse().expect("an address"),
            to: to.parse().expect("an address"),
        }))
    }

    fn v2_header(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = u16::try_from(rest.len()).expect("short");
        [&PROXY_V2_SIGNATURE[..], &[0x20 | command, family], &length.to_be_bytes(), rest].concat()
    }

    #[test]
    fn both_versions_yield_the_client_address() {
        assert_eq!(
            parse_proxy_header(b"PROXY TCP4 192.0.2.1 10.0.0.1 56324 7379\r\n"),
            client("192.0.2.1:56324", "10.0.0.1:7379")
        );
        assert_eq!(
            parse_proxy_header(b"PROXY TCP6 2001:db8::1 ::1 1 65535\r\n"),
            client("[2001:db8::1]:1", "[::1]:65535")
        );
        let v4 = [192, 0, 2, 1, 10, 0, 0, 1, 0xdc, 4, 0x1c, 0xd3];
        assert_eq!(parse_proxy_header(&v2_header(1, 0x11, &v4)), client("192.0.2.1:56324", "10.0.0.1:7379"));
        assert_eq!(
            parse_proxy_header(&v2_header(1, 0x11, &[&v4[..], b"more that it tells"].concat())),
            client("192.0.2.1:56324", "10.0.0.1:7379")
        );
        let v6 = [&Ipv6Addr::LOCALHOST.octets()[..], &Ipv6Addr::LOCALHOST.octets(), &[0, 1, 0, 2]].concat();
        assert_eq!(parse_proxy_header(&v2_header(1, 0x21, &v6)), client("[::1]:1", "[::1]:2"));
    }

    #[test]
    fn a_header_without_addresses_is_local() {
        for text in [&b"PROXY UNKNOWN\r\n"[..], b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n"] {
            assert_eq!(parse_proxy_header(text), Ok(ProxyHeaderParse::Complete(ProxiedOrigin::Local)));
        }
        assert_eq!(parse_proxy_header(&v2_header(0, 0, b"")), Ok(ProxyHeaderParse::Complete(ProxiedOrigin::Local)));
        assert_eq!(
            parse_proxy_header(&v2_header(1, 0x31, &[0; 216])),
            Ok(ProxyHeaderParse::Complete(ProxiedOrigin::Local))
        );
    }

    #[test]
    fn no_byte_after_the_header_is_requested() {
        let v4 = v2_header(1, 0x11, &[192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 2]);
        for header in [&b"PROXY TCP4 192.0.2.1 10.0.0.1 56324 7379\r\n"[..], b"PROXY UNKNOWN\r\n", &v4] {
            let mut received = 0;
            while let ProxyHeaderParse::Incomplete(more) = parse_proxy_header(&header[..received]).expect("a header") {
                received += more;
                assert!(received <= header.len(), "{received} bytes of {} were wanted", header.len());
            }
            assert_eq!(received, header.len());
            for cut in 0..header.len() {
                assert!(
                    matches!(parse_proxy_header(&header[..cut]), Ok(ProxyHeaderParse::Incomplete(_))),
                    "cut at {cut}"
                );
            }
        }
    }

    #[test]
    fn invalid_headers_are_rejected_immediately() {
        for text in [
            &b"*1\r\n$4\r\nPING\r\n"[..],
            b"PROXX",
            b"PROXY TCP4 192.0.2.1 10.0.0.1 56324\r\n",
            b"PROXY TCP4 ::1 10.0.0.1 1 2\r\n",
            b"PROXY TCP4 192.0.2.1 10.0.0.1 65536 1\r\n",
            b"PROXY TCP4 192.0.2.1 10.0.0.1 +1 1\r\n",
            b"PROXY TCP9 192.0.2.1 10.0.0.1 1 1\r\n",
            b"PROXY \n",
            b"\x16\x03\x01",
        ] {
            assert_eq!(parse_proxy_header(text), Err(InvalidHeader), "{}", text.escape_ascii());
        }
        assert_eq!(parse_proxy_header(&[&b"PROXY TCP4 "[..], &[b'1'; 200]].concat()), Err(InvalidHeader));
        let mut invalid = v2_header(1, 0x11, &[0; 12]);
        invalid[12] = 0x31;
        assert_eq!(parse_proxy_header(&invalid), Err(InvalidHeader));
        assert_eq!(parse_proxy_header(&v2_header(2, 0x11, &[0; 12])), Err(InvalidHeader));
        assert_eq!(parse_proxy_header(&v2_header(1, 0x11, &[0; 4])), Err(InvalidHeader));
        assert_eq!(parse_proxy_header(&v2_header(1, 0x11, &[0; 4000])), Err(InvalidHeader));
    }
}
