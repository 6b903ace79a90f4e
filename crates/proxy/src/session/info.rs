//! `INFO lockgate`: appends Lockgate's section to the requested upstream sections.

use super::{Disconnected, Session};
use lockgate_resp::commands::sentinel::hide_addresses;
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::frame;

impl Session {
    /// Runs an `INFO` that requests the `lockgate` section. The upstream ignores that name. If it denies `INFO`, Lockgate's section is
    /// withheld too.
    pub(super) async fn info(&mut self, command: &[u8]) -> Result<(), Disconnected> {
        // During an outage the section alone is available to every client that may run LOCK.HEALTH.
        if let Some((_, could_run_info)) =
            self.worker.router().available_master().offline_info_permission(&self.link_key.identity)
            && (could_run_info || self.account.is_some())
            && !self.must_authenticate()
            && args(command).count() == 2
        {
            self.send_reply(&frame::text(&self.worker.lock_service().info_section(), self.resp()));
            return Ok(());
        }
        match self.call_upstream(command.to_vec()).await? {
            Ok(reply) => {
                let section = self.worker.lock_service().info_section();
                self.send_reply(&with_section(&hide_addresses(reply, &self.announced_address()), &section));
            }
            Err(error) => self.report_call_error(&error).await?,
        }
        Ok(())
    }
}

/// Appends `section` to a text reply. Other replies are returned unchanged.
fn with_section(reply: &[u8], section: &str) -> Vec<u8> {
    let (kind, head) = match reply.first() {
        Some(b'$') => (b'$', &b""[..]),
        Some(b'=') => (b'=', &b"txt:"[..]),
        _ => return reply.to_vec(),
    };
    let body = memchr::memmem::find(reply, b"\r\n").and_then(|end| reply[end + 2..].strip_suffix(b"\r\n"));
    let upstream = body.and_then(|body| body.strip_prefix(head)).unwrap_or_default();
    let separator: &[u8] = if upstream.is_empty() { b"" } else { b"\r\n" };
    let text = [head, upstream, separator, section.as_bytes()].concat();
    [&[kind][..], text.len().to_string().as_bytes(), b"\r\n", &text, b"\r\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_section_is_appended_in_both_protocols() {
        assert_eq!(with_section(b"$0\r\n\r\n", "# L\r\n"), b"$5\r\n# L\r\n\r\n");
        assert_eq!(with_section(b"$5\r\n# A\r\n\r\n", "# L\r\n"), b"$12\r\n# A\r\n\r\n# L\r\n\r\n");
        assert_eq!(with_section(b"=9\r\ntxt:# A\r\n\r\n", "# L\r\n"), b"=16\r\ntxt:# A\r\n\r\n# L\r\n\r\n");
        assert_eq!(with_section(b"-NOPERM no\r\n", "# L\r\n"), b"-NOPERM no\r\n");
    }
}
