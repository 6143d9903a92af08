//! Which keys may be revoked: none without which the cluster would stand still.

use std::collections::BTreeMap;

use raftmap_net::Fingerprint;

use crate::raft::membership::configuration::Configuration;

/// Whether the members go on without this key. `own` is the leader's, `keys` are those by which the members are
/// connected, the leader's among them.
///
/// # Errors
/// Why not, in words.
pub(in crate::node) fn check(
    key: [u8; 32],
    configuration: &Configuration,
    own: Fingerprint,
    keys: &BTreeMap<u64, Fingerprint>,
) -> Result<(), String> {
    if configuration.revoked.contains(&key) {
        return Ok(());
    }
    if own.0 == key {
        return Err(
            "the node that leads has this key: give it a new identity first, or let another one lead".into(),
        );
    }
    let is_believed = |other: &Fingerprint| other.0 != key && !configuration.revoked.contains(&other.0);
    if !configuration.agrees(|voter| keys.get(&voter.id.0).is_some_and(is_believed)) {
        return Err(
            "no majority of the voters is connected by other keys: give them new identities first".into()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::NodeId;

    use super::*;

    #[test]
    fn a_majority_keeps_keys_that_are_believed() {
        let ids = [1, 2, 3];
        let mut configuration = Configuration::first(&ids.map(NodeId).into());
        let mut keys: BTreeMap<u64, Fingerprint> =
            ids.into_iter().map(|id| (id, Fingerprint([id as u8; 32]))).collect();
        let may = |key, configuration: &Configuration, keys: &_| {
            check([key; 32], configuration, Fingerprint([1; 32]), keys)
        };
        assert!(may(1, &configuration, &keys).unwrap_err().contains("the node that leads"));
        assert_eq!(may(3, &configuration, &keys), Ok(()));
        assert_eq!(may(9, &configuration, &keys), Ok(()), "a client's");
        configuration.revoked.insert([3; 32]);
        assert!(may(2, &configuration, &keys).unwrap_err().contains("no majority"));
        assert_eq!(may(3, &configuration, &keys), Ok(()), "it is true already");
        assert_eq!(may(9, &configuration, &keys), Ok(()));
        // It has a new one.
        keys.insert(3, Fingerprint([4; 32]));
        assert_eq!(may(2, &configuration, &keys), Ok(()));
        // Nobody knows what it would come back with.
        keys.remove(&3);
        assert!(may(2, &configuration, &keys).is_err());
    }
}
