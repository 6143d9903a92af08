//! Identity files, and the connections that they admit.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftmap_net::*;
use support::{eventually_blocking, free_address};

use crate::endpoints::*;

fn permission_bits(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn identity_files_are_created_once_with_private_keys_and_load_again() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let cluster = new_cluster(&at("ca")).unwrap();
    issue_node(&at("ca"), 3, &at("n3")).unwrap();
    issue_client(&at("ca"), "alice", &at("alice")).unwrap();
    for key in ["ca/ca-key.pem", "n3/key.pem", "alice/key.pem"] {
        assert_eq!(permission_bits(&at(key)), 0o600, "{key}");
    }
    let (node, client) = (Identity::load(&at("n3")).unwrap(), Identity::load(&at("alice")).unwrap());
    assert_eq!((node.role(), node.cluster()), (&CertificateRole::Node(3), cluster));
    assert_eq!(client.role(), &CertificateRole::Client("alice".into()));
    assert_ne!(node.fingerprint(), client.fingerprint());
    assert_eq!(node.fingerprint(), Identity::load(&at("n3")).unwrap().fingerprint());

    let before = fs::read(at("n3/key.pem")).unwrap();
    assert!(matches!(issue_node(&at("ca"), 3, &at("n3")), Err(IdentityError::Exists { .. })));
    assert!(matches!(new_cluster(&at("ca")), Err(IdentityError::Exists { .. })));
    assert_eq!(fs::read(at("n3/key.pem")).unwrap(), before);
    assert!(matches!(issue_node(&at("ca"), 0, &at("n0")), Err(IdentityError::NodeId)));
    for name in ["", "a b", "a/b", "../x", &"x".repeat(65)] {
        let refused = issue_client(&at("ca"), name, &at("bad"));
        assert!(matches!(refused, Err(IdentityError::ClientName { .. })), "{name:?}");
        assert!(!at("bad").exists());
    }
}

#[test]
fn a_world_readable_foreign_or_damaged_key_is_refused_with_a_message() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    new_cluster(&at("ca")).unwrap();
    issue_node(&at("ca"), 1, &at("n1")).unwrap();
    issue_node(&at("ca"), 2, &at("n2")).unwrap();
    let refusal = |dir: &Path| Identity::load(dir).unwrap_err().to_string();

    fs::set_permissions(at("n1/key.pem"), fs::Permissions::from_mode(0o640)).unwrap();
    assert!(refusal(&at("n1")).contains("mode 0640"), "{}", refusal(&at("n1")));
    assert!(refusal(&at("n1")).contains("chmod 0600"));
    fs::set_permissions(at("n1/key.pem"), fs::Permissions::from_mode(0o600)).unwrap();
    Identity::load(&at("n1")).unwrap();

    fs::copy(at("n2/key.pem"), at("n1/key.pem")).unwrap();
    assert!(refusal(&at("n1")).contains("fit together"), "{}", refusal(&at("n1")));
    fs::write(at("n1/key.pem"), "no key").unwrap();
    assert!(refusal(&at("n1")).contains("private key"), "{}", refusal(&at("n1")));
    fs::write(at("n2/cert.pem"), fs::read(at("ca/ca.pem")).unwrap()).unwrap();
    assert!(refusal(&at("n2")).contains("certificate"), "{}", refusal(&at("n2")));
    assert!(matches!(Identity::load(&at("nowhere")), Err(IdentityError::Io { .. })));
}

#[test]
fn a_renewed_identity_must_match_the_cluster_and_id_of_the_running_node() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let (home, foreign) = (Authority::new().unwrap(), Authority::new().unwrap());
    for authority in [&home, &foreign] {
        authority.save(&at(&authority.cluster().to_string())).unwrap();
    }
    for (name, id) in [("used", 1), ("renewed", 1), ("two", 2)] {
        home.issue_to(&CertificateRole::Node(id), &at(name)).unwrap();
    }
    foreign.issue_to(&CertificateRole::Node(1), &at("foreign")).unwrap();
    let used = Identity::load(&at("used")).unwrap();
    assert!(used.renewed(&at("used")).unwrap().is_none());
    let renewed = used.renewed(&at("renewed")).unwrap().expect("another certificate");
    assert_ne!(renewed.fingerprint(), used.fingerprint());

    let refusal = |name: &str| used.renewed(&at(name)).unwrap_err().to_string();
    assert!(refusal("two").contains("node/2"), "{}", refusal("two"));
    assert!(refusal("foreign").contains(&foreign.cluster().to_string()), "{}", refusal("foreign"));

    let write = |file: &str, text: &[u8]| fs::write(at("renewed").join(file), text).unwrap();
    let (certificate, ca) =
        (fs::read(at("renewed/cert.pem")).unwrap(), fs::read(at("renewed/ca.pem")).unwrap());
    write("cert.pem", &certificate[..certificate.len() / 2]);
    assert!(refusal("renewed").contains("cert.pem"), "{}", refusal("renewed"));
    write("cert.pem", &certificate);
    write("ca.pem", &fs::read(at("foreign/ca.pem")).unwrap());
    assert!(refusal("renewed").contains("no CA in ca.pem"), "{}", refusal("renewed"));
    write("ca.pem", &[&ca[..], &ca[..ca.len() / 2]].concat());
    assert!(refusal("renewed").contains("ca.pem"), "{}", refusal("renewed"));
    write("ca.pem", &[fs::read(at("foreign/ca.pem")).unwrap(), ca.clone()].concat());
    assert!(used.renewed(&at("renewed")).unwrap().is_some(), "one of several authorities is enough");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_node_certificate_serves_a_client_only_while_a_member_runs_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let authority = Authority::new().unwrap();
    authority.save(&at("ca")).unwrap();
    let issue_expired = |name: &str, id| {
        authority.issue_to(&CertificateRole::Node(id), &at(name)).unwrap();
        let (certificate, key) = expired_certificate_and_key(&at("ca"), authority.cluster(), id);
        fs::write(at(name).join("cert.pem"), certificate).unwrap();
        fs::write(at(name).join("key.pem"), key).unwrap();
        at(name)
    };

    // One of the two follows, and so writes as a client of the other.
    let members = support::free_addresses(2);
    let mut nodes = Vec::new();
    for id in [1, 2] {
        let (data, identity) = (at(&format!("data-{id}")), issue_expired(&format!("node-{id}"), id));
        let options = raftmap::NodeOptions::for_member(data, id, members.clone(), identity).unwrap();
        nodes.push(raftmap::Node::start(options).await.unwrap());
    }
    let servers = Vec::from_iter(members.values().copied());
    let connect = |identity| raftmap::ConnectOptions { identity: Some(identity) };
    nodes[0].init_cluster(support::DEADLINE).await.unwrap();
    for node in &nodes {
        node.with_deadline(support::DEADLINE).put("color", "green").await.unwrap();
    }

    let former = raftmap::Clerk::connect(&servers, &connect(issue_expired("former", 1))).unwrap();
    support::eventually("the refusal", async || {
        let read = former.with_deadline(std::time::Duration::from_millis(200)).get("color").await;
        read.unwrap_err().to_string().contains("has expired")
    })
    .await;
}

/// Certificate and key of the node `id`, as another tool may make them.
fn expired_certificate_and_key(authority: &Path, cluster: ClusterId, id: u64) -> (String, String) {
    let read = |file: &str| fs::read_to_string(authority.join(file)).unwrap();
    let key = rcgen::KeyPair::from_pem(&read("ca-key.pem")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.pem"), key).unwrap();
    let mut params = rcgen::CertificateParams::new(["node.raftmap".into()]).unwrap();
    let name = format!("raftmap://{cluster}/node/{id}");
    params.subject_alt_names.push(rcgen::SanType::URI(name.try_into().unwrap()));
    params.not_after = rcgen::date_time_ymd(2000, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    (params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem())
}

#[test]
fn keys_stay_out_of_debug_output() {
    let authority = Authority::new().unwrap();
    let shown = format!("{:?} {:?}", node_identity(&authority, 1), authority);
    assert!(shown.contains("redacted") && shown.len() < 400, "{shown}");
}

#[test]
fn an_address_beyond_loopback_requires_the_matching_identity() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let far = "192.0.2.1:7001".parse().unwrap();
    let refusal = Identity::resolve(None, far, &CertificateRole::Node(4)).unwrap_err();
    assert!(
        matches!(&refusal, IdentityError::Needed { command, .. } if command.contains("cert node --id 4"))
    );
    assert!(refusal.to_string().contains("`identity::issue_node`"), "{refusal}");
    new_cluster(&at("ca")).unwrap();
    issue_node(&at("ca"), 1, &at("n1")).unwrap();
    assert!(Identity::resolve(Some(&at("n1")), far, &CertificateRole::Node(1)).is_ok());
    assert!(
        Identity::resolve(Some(&at("n1")), far, &CertificateRole::Client("x".into())).is_ok(),
        "a node may be a client"
    );
    let refusal = Identity::resolve(Some(&at("n1")), far, &CertificateRole::Node(4)).unwrap_err();
    assert!(matches!(refusal, IdentityError::WrongRole { .. }), "{refusal}");
}

/// Runs itself three times more, at once.
#[test]
fn processes_that_race_share_one_development_identity() {
    if std::env::var_os("RAFTMAP_DEV_DIR_CHILD").is_some() {
        let identity = Identity::resolve(None, any_port(), &CertificateRole::Node(1)).unwrap();
        return println!("cluster={} fingerprint={:?}", identity.cluster(), identity.fingerprint());
    }
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("dev");
    let start = |_| {
        Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "identity::processes_that_race_share_one_development_identity", "--nocapture"])
            .env("RAFTMAP_DEV_DIR", &place)
            .env("RAFTMAP_DEV_DIR_CHILD", "1")
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap()
    };
    let children: Vec<_> = (0..3).map(start).collect();
    let reported = children.into_iter().map(|child| {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success());
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().find_map(|line| Some(line[line.find("cluster=")?..].to_string())).expect("a line")
    });
    let reported: Vec<String> = reported.collect();
    assert!(reported.iter().all(|line| *line == reported[0]), "{reported:?}");
    assert_eq!(permission_bits(&place), 0o700);
}

/// Run as a process of its own by the test below: without a home directory, and without room for temporary
/// files.
fn run_child_without_home(data: &Path) {
    let refusal = dev_identity(&CertificateRole::Client("app".into())).unwrap_err();
    let words = format!("{refusal}: {}", std::error::Error::source(&refusal).unwrap());
    let home = std::env::var("RAFTMAP_HOMELESS_WORDS").unwrap();
    assert!(words.contains(&home) && words.contains("RAFTMAP_DEV_DIR"), "{words}");
    let start =
        |id: u64| dev_identity_beside(&data.join(id.to_string()), &CertificateRole::Node(id)).unwrap();
    let nodes = [start(1), start(2), start(1)];
    assert_eq!(nodes[0].cluster(), nodes[1].cluster());
    assert_eq!(nodes[0].fingerprint(), nodes[2].fingerprint());
    println!("cluster={}", nodes[0].cluster());
}

#[test]
fn without_a_home_directory_nodes_keep_their_identity_beside_the_data() {
    if let Some(data) = std::env::var_os("RAFTMAP_HOMELESS_CHILD") {
        return run_child_without_home(Path::new(&data));
    }
    check_start_without_home(Path::new("/dev/null"), "/dev/null/.local/state/raftmap/dev");
    // Root could make it, and every later user would take it for a home.
    let (dir, message) = (tempfile::tempdir().unwrap(), "this user has no home directory");
    check_start_without_home(&dir.path().join("nonexistent"), message);
    assert!(!dir.path().join("nonexistent").exists());
}

fn check_start_without_home(home: &Path, words: &str) {
    let data = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args([
            "--exact",
            "identity::without_a_home_directory_nodes_keep_their_identity_beside_the_data",
            "--nocapture",
        ])
        .env("RAFTMAP_HOMELESS_CHILD", data.path())
        .env("RAFTMAP_HOMELESS_WORDS", words);
    child.env("HOME", home).env("TMPDIR", "/dev/null");
    let output = child.env_remove("XDG_STATE_HOME").env_remove("RAFTMAP_DEV_DIR").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let authority = Authority::load(&data.path().join("dev-identity/authority")).unwrap();
    let reported = String::from_utf8(output.stdout).unwrap();
    assert!(reported.contains(&format!("cluster={}", authority.cluster())), "{reported}");
}

/// `caller` dials node 2 of `home`, and expects node `expected` there. Returns the caller's counters after the dial has failed.
fn assert_never_connects(home: &Authority, caller: Identity, expected: u64) -> TransportStats {
    let runtime = runtime();
    let two = TransportPlan::new(node_identity(home, 2), free_address(), &[]).start(&runtime);
    let one = TransportPlan::new(caller, free_address(), &[(expected, two.addr)]).start(&runtime);
    eventually_blocking("it has tried twice", || one.peers.stats().dials_failed > 1);
    one.assert_no_event_for(Duration::ZERO);
    two.assert_no_event_for(Duration::ZERO);
    one.peers.stats()
}

#[test]
fn a_peer_of_another_certificate_authority_is_refused() {
    assert_never_connects(&Authority::new().unwrap(), node_identity(&Authority::new().unwrap(), 1), 2);
}

#[test]
fn another_cluster_under_the_same_authority_is_refused() {
    let home = Authority::new().unwrap();
    assert_never_connects(
        &home,
        home.issue_with_cluster_id_override(ClusterId([9; 16]), &CertificateRole::Node(1)).unwrap(),
        2,
    );
}

#[test]
fn a_node_with_another_id_than_the_dialled_id_is_refused() {
    let home = Authority::new().unwrap();
    assert!(assert_never_connects(&home, node_identity(&home, 1), 3).refused > 0);
}

#[test]
fn a_client_of_another_authority_or_cluster_is_refused() {
    let runtime = runtime();
    let (home, foreign) = (Authority::new().unwrap(), Authority::new().unwrap());
    let server = TransportPlan::new(node_identity(&home, 1), any_port(), &[]).start(&runtime);
    let refused = connect(&runtime, client_identity(&foreign, "eve"), server.addr).unwrap_err();
    let (theirs, ours) = (home.cluster().to_string(), foreign.cluster().to_string());
    assert!(refused.is_about_identity(), "{refused}");
    for expected in [&theirs, &ours, "`ConnectOptions::identity`", "RAFTMAP_DEV_DIR"] {
        assert!(refused.to_string().contains(expected), "{expected}: {refused}");
    }
    let lost = home
        .issue_with_cluster_id_override(ClusterId([9; 16]), &CertificateRole::Client("eve".into()))
        .unwrap();
    let refused = connect(&runtime, lost, server.addr).unwrap_err();
    assert!(matches!(refused, NodeConnectError::Stranger { .. }), "{refused}");
    assert!(connect(&runtime, client_identity(&home, "alice"), server.addr).is_ok());
}

#[test]
fn pem_files_from_other_tools_are_loaded_or_refused_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let read = |name: &str| fs::read_to_string(at(name)).unwrap();
    new_cluster(&at("ca")).unwrap();
    issue_node(&at("ca"), 1, &at("n")).unwrap();
    let (certificate, key, first) =
        (read("n/cert.pem"), read("n/key.pem"), Identity::load(&at("n")).unwrap());
    let with = |file: &str, content: &[u8]| {
        fs::write(at("n").join(file), content).unwrap();
        Identity::load(&at("n")).map(|identity| identity.fingerprint()).map_err(|error| error.to_string())
    };
    let utf16: Vec<u8> = certificate.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(with("cert.pem", &utf16).unwrap_err().contains("UTF-16"));
    assert!(
        with("cert.pem", read("ca/ca.pem").as_bytes()).unwrap_err().contains("raftmap://CLUSTER/node/ID")
    );
    for content in
        [format!("\u{feff}{}", certificate.replace('\n', "\r\n")), read("ca/ca.pem") + &certificate]
    {
        assert_eq!(with("cert.pem", content.as_bytes()), Ok(first.fingerprint()));
    }
    assert!(with("key.pem", &key.as_bytes()[..100]).unwrap_err().contains("cut off"));
    let locked = key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    assert!(with("key.pem", locked.as_bytes()).unwrap_err().contains("passphrase"));
    with("key.pem", key.as_bytes()).unwrap();
    for (own, secret) in [("ca.pem", "ca.crt"), ("cert.pem", "tls.crt"), ("key.pem", "tls.key")] {
        fs::rename(at("n").join(own), at("n").join(secret)).unwrap();
    }
    assert_eq!(Identity::load(&at("n")).unwrap().fingerprint(), first.fingerprint());

    // SEC1: a sequence of the version 1 and 32 bytes of key.
    let sec1 = "MCUCAQEEIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";
    fs::write(
        at("ca/ca-key.pem"),
        format!("-----BEGIN EC PRIVATE KEY-----\n{sec1}\n-----END EC PRIVATE KEY-----\n"),
    )
    .unwrap();
    assert!(Authority::load(&at("ca")).unwrap_err().to_string().contains("openssl pkcs8"));
}

#[test]
fn a_node_starts_only_with_a_certificate_chain_that_its_peers_accept() {
    let dir = tempfile::tempdir().unwrap();
    let new_key = || rcgen::KeyPair::generate().unwrap();
    let authority = |name: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params
    };
    let root = rcgen::CertifiedIssuer::self_signed(authority("root"), new_key()).unwrap();
    let middle = rcgen::CertifiedIssuer::signed_by(authority("middle"), new_key(), &root).unwrap();
    let start = |id: u64, dns_name: &str, chain: &str| {
        let mut params = rcgen::CertificateParams::new([dns_name.into()]).unwrap();
        let name = format!("raftmap://{}/node/{id}", "ab".repeat(16));
        params.subject_alt_names.push(rcgen::SanType::URI(name.try_into().unwrap()));
        let key = new_key();
        let certificate = params.signed_by(&key, &middle).unwrap().pem() + chain;
        for (file, text) in
            [("ca.pem", root.pem()), ("cert.pem", certificate), ("key.pem", key.serialize_pem())]
        {
            fs::write(dir.path().join(file), text).unwrap();
            fs::set_permissions(dir.path().join(file), fs::Permissions::from_mode(0o600)).unwrap();
        }
        Identity::resolve(Some(dir.path()), free_address(), &CertificateRole::Node(id))
            .map_err(|error| error.to_string())
    };
    assert!(start(1, "node.raftmap", "").unwrap_err().contains("intermediate"));
    assert!(start(1, "node-1.example", &middle.pem()).unwrap_err().contains("DNS name node.raftmap"));

    let [one, two] = [1, 2].map(|id| start(id, "node.raftmap", &middle.pem()).unwrap());
    let runtime = runtime();
    let two = TransportPlan::new(two, free_address(), &[]).start(&runtime);
    let one = TransportPlan::new(one, free_address(), &[(2, two.addr)]).start(&runtime);
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
}

#[test]
fn only_a_member_with_an_old_certificate_blocks_dropping_the_old_authority() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let issue = |id: u64, name: &str| {
        issue_node(&at("ca"), id, &at(name)).map(|()| Identity::load(&at(name)).unwrap())
    };
    new_cluster(&at("ca")).unwrap();
    let old = issue(1, "old").unwrap();
    identity::new_authority(&at("ca")).unwrap();
    let both = issue(2, "both").unwrap();
    identity::drop_authority(&at("ca")).unwrap();
    let new = issue(2, "new").unwrap();

    let runtime = runtime();
    let two = TransportPlan::new(both, free_address(), &[(1, free_address())]).start(&runtime);
    let one = TransportPlan::new(old, free_address(), &[(2, two.addr)]).start(&runtime);
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    assert!(two.peers.renew(&new).unwrap_err().to_string().contains("node 1"));
    two.peers.set([].into());
    two.peers.renew(&new).unwrap();
}
