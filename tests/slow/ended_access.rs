//! Access ends when a member is removed and when a client's certificate expires, also on open connections.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftmap::net::Identity;
use raftmap::settings::Reads;
use raftmap::{Clerk, ConnectOptions, Error, Keys};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use support::{Cluster, DEADLINE, eventually, within_deadline};

/// Replaces the certificate in `dir` with one for the same name and key that expires after `life`.
pub(crate) fn reissue_for(life: Duration, authority: &Path, dir: &Path) {
    let key = |path: PathBuf| rcgen::KeyPair::from_pem(&fs::read_to_string(path).unwrap()).unwrap();
    let ca = CertificateDer::from_pem_file(authority.join("ca.pem")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_der(&ca, key(authority.join("ca-key.pem"))).unwrap();

    let mut params = rcgen::CertificateParams::default();
    let name = Identity::load(dir).unwrap().name().to_string();
    params.subject_alt_names = vec![rcgen::SanType::URI(name.try_into().unwrap())];
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + life;
    fs::write(dir.join("cert.pem"), params.signed_by(&key(dir.join("key.pem")), &issuer).unwrap().pem())
        .unwrap();
}

fn connect(cluster: &Cluster, identity: &str, servers: &[u64]) -> Clerk {
    let servers = Vec::from_iter(servers.iter().map(|id| cluster.addresses[id]));
    let options = ConnectOptions { identity: Some(cluster.dir.path().join(identity)) };
    Clerk::connect(&servers, &options).unwrap().with_deadline(DEADLINE)
}

async fn assert_not_allowed(clerk: &Clerk) {
    let refusals = [
        clerk.get("token").await.err(),
        clerk.with_reads(Reads::Any).get("token").await.err(),
        clerk.len().await.err(),
        clerk.put("color", "red").await.err(),
    ];
    assert!(refusals.iter().all(|refusal| matches!(refusal, Some(Error::NotAllowed))), "{refusals:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_learns_of_its_removal_and_nothing_else() {
    let mut cluster = Cluster::start(&[]).await;
    let (app, removed) = (cluster.clerk_of(&[1, 2]), connect(&cluster, "identity-3", &[1, 2]));
    removed.put("color", "green").await.unwrap();
    let mut watch = removed.watch(Keys::prefix("token"), None).await.unwrap();

    let other = connect(&cluster, "identity-3", &[1, 2]);
    let members = eventually("the removal", async || other.remove_member(3).await).await;
    assert!(members.get(3).is_none());
    app.put("token", "private").await.unwrap();
    let event = within_deadline(watch.next()).await;
    assert!(matches!(event, Err(Error::NotAllowed)), "{event:?}");
    assert_not_allowed(&removed).await;
    cluster.wait_exit(3).await;

    for id in [1, 2] {
        cluster.kill(id);
        cluster.spawn(id);
        assert_not_allowed(&connect(&cluster, "identity-3", &[id])).await;
    }

    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    cluster.wait_exit(3).await;

    let operator = connect(&cluster, "identity-1", &[1, 2]);
    operator.allow_member(3).await.unwrap();
    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    operator.wait_voter(3, DEADLINE).await.unwrap();
    assert_eq!(removed.get("token").await.unwrap().unwrap().value, "private");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_cut_off_when_its_certificate_expires_and_returns_with_a_new_one() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    let [authority, identity] = ["authority", "client"].map(|name| cluster.dir.path().join(name));

    let (app, mut watch) = eventually("a watch that begins before the expiry", async || {
        reissue_for(Duration::from_secs(3), &authority, &identity);
        let app = connect(&cluster, "client", &[1]);
        app.watch(Keys::all(), None).await.map(|watch| (app.clone(), watch))
    })
    .await;
    let ended = within_deadline(watch.next()).await.unwrap_err();
    assert!(ended.to_string().contains("has expired on"), "{ended}");
    assert!(cluster.call(&["get", "token"]).expect_code(4).stderr.contains("has expired on"));

    reissue_for(Duration::from_secs(3_600), &authority, &identity);
    eventually("a write with the new certificate", async || app.put("token", "renewed").await).await;
}
