//! Keeps a web page from reading the status by *DNS rebinding*.
//!
//! The page's author points the page's own name at this listener, and the visitor's browser then lets the page read the
//! responses. Such a request names a *foreign* host: one that anybody could have registered, and that is no member's.
//!
//! Prometheus and load balancers may use foreign names too. So their paths still answer under such a name, but not to a
//! browser.

use std::net::Ipv4Addr;

use hyper::{Request, header};

use crate::cluster::MemberStatus;

/// The endings of names that the public DNS cannot have.
const PRIVATE_SUFFIXES: [&str; 5] = [".localhost", ".local", ".internal", ".home.arpa", ".svc"];
/// The paths of probes and Prometheus.
const MONITORING_PATHS: [&str; 4] = ["/livez", "/readyz", "/readyz/cluster", "/metrics"];

/// Returns whether `request` may come from a foreign web page.
pub(super) fn may_be_rebound(request: &Request<()>, members: &[MemberStatus]) -> bool {
    let text = |name| request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
    if text(header::HOST).is_none_or(|host| !is_foreign(&host, members)) {
        return false;
    }

    // A page can change the values of both headers, but cannot remove them.
    let is_browser = text(header::ACCEPT_LANGUAGE).is_some()
        || text(header::USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    is_browser || !MONITORING_PATHS.contains(&request.uri().path())
}

fn is_foreign(host: &str, members: &[MemberStatus]) -> bool {
    let name = name_in(host);
    let mut addresses = members.iter().filter_map(|member| member.address.as_ref());

    // An IPv6 address has no dot before its first colon.
    name.contains('.')
        && name.parse::<Ipv4Addr>().is_err()
        && !PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        && !addresses.any(|address| name_in(address.as_str()) == name)
}

/// Returns `address` up to its first colon, in lower case and without a final dot.
fn name_in(address: &str) -> String {
    address.split(':').next().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_name_reaches_only_the_monitoring_paths_and_not_from_a_browser() {
        let members =
            [MemberStatus { address: "db-1.example.com:7001".parse().ok(), ..MemberStatus::default() }];
        let is_refused = |host, path, (name, value)| {
            may_be_rebound(
                &Request::get(path).header("host", host).header(name, value).body(()).unwrap(),
                &members,
            )
        };
        let browsers = [("user-agent", "Mozilla/5.0"), ("accept-language", "")];
        let prometheus = ("user-agent", "Prometheus/3.0.0");

        for host in [
            "10.0.0.1:7080",
            "[::ffff:10.0.0.1]:7080",
            "localhost",
            "node-1:7080",
            "DB-1.example.com:7080",
            "raftmap.default.svc:7080",
            "raftmap-0.raftmap.default.svc.cluster.local.:7080",
        ] {
            assert!(!is_refused(host, "/status", browsers[0]), "{host}");
        }
        for host in
            ["page.example:7080", "10.0.0.1.page.example", "localhost.page.example.", "raftmap.default"]
        {
            assert!(browsers.iter().all(|browser| is_refused(host, "/metrics", *browser)), "{host}");
            assert!(is_refused(host, "/status/cluster", prometheus), "{host}");
            assert!(MONITORING_PATHS.iter().all(|path| !is_refused(host, path, prometheus)), "{host}");
        }
    }
}
