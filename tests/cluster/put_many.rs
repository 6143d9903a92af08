//! `put_many`, through the node's own client and over the network.

use std::error::Error;

#[tokio::test(flavor = "multi_thread")]
async fn each_pair_has_its_own_version_and_a_repeated_key_its_last_value() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let nodes = raftmap::local_cluster(3, dir.path()).await?;
    for node in &nodes {
        let pairs = (0..1_500).map(|number| (format!("key/{}", number % 700), number.to_string()));
        let mut versions = node.put_many(pairs).await?;
        let found = node.get("key/5").await?.ok_or("absent")?;
        assert_eq!((found.value, found.version), ("1405".into(), versions[1_405]));
        versions.sort_unstable();
        versions.dedup();
        assert_eq!(versions.len(), 1_500);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_pair_ends_the_call_and_every_outcome_is_told() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    let error = map.put_many([("a", "1"), ("", "2"), ("c", "3")]).await.err().ok_or("an empty key")?;
    assert!(matches!(error.results[..], [Ok(_), Err(raftmap::Error::TooLarge(_))]), "{error:?}");
    assert_eq!((error.failed, map.len().await?), (1, 1));
    Ok(())
}
