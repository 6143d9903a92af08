//! `raftmap cert`: manages the certificates with which members and clients authenticate each other (mutual TLS).
//!
//! - The *secret* is the directory of a cluster's certificate authority (CA), including the CA's private key. The
//!   library's type for it is `Authority`.
//! - An *identity* is a directory with a certificate that the CA has signed, its key, and the trusted CAs in `ca.pem`.
//!   The secret can serve as an identity too: its holder then issues its own certificate.
//! - The *cluster name* (`ClusterId`) is the id that the secret gives to all its certificates. It differs from the
//!   cluster id that `--cluster-id` names.
//! - A *fingerprint* is the hash by which a key is named when it is revoked.
//! - A *rotation* replaces the CA in two steps, between which both the old and the new CA are trusted.
//!
//! The library's `net::identity` module reads and writes the files. Only `cert revoke` contacts the cluster.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use raftmap::cluster::authority_for;
use raftmap::net::identity::{
    self, Authority, CertificateRole, CertificateSummary, ClusterId, ExchangeError, Fingerprint, Identity,
    IdentityError, Rights,
};
use serde_json::json;

use super::member;
use crate::cli::args::cluster::ClusterConnectionArgs;
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::{self, OutputStyle};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum CertSubcommand {
    /// Create a cluster's secret, which is its CA: give it to each member as --identity, or issue certificates from it
    #[command(after_help = "Example: raftmap cert new-cluster --out secrets/cluster")]
    NewCluster {
        /// The cluster name of a data directory that was created without a certificate, as `serve --identity` reports it
        #[arg(long, value_name = "HEX")]
        name: Option<ClusterId>,
        /// Take the cluster name from this data directory: one that was created without a secret, or whose secret is lost
        #[arg(long, value_name = "DIR", conflicts_with = "name")]
        for_dir: Option<PathBuf>,
        /// Output directory; created if missing, never overwritten
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Issue a node's identity: its certificate and key
    #[command(after_help = "\
To move a running member from the secret to its own certificate, copy the new files into its --identity directory, and delete \
ca-key.pem there. Move one member at a time. After the last, rotate the secret with `cert new-authority`, so that its old copies \
stop working. To move a member back, copy in the secret's ca.pem and ca-key.pem, and delete cert.pem and key.pem.

Example: raftmap cert node --cluster secrets/cluster --id 1 --out secrets/node-1")]
    Node {
        /// The CA's directory
        #[arg(long, value_name = "DIR")]
        cluster: PathBuf,
        /// The node's id
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Output directory; created if missing, never overwritten
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Issue a client's identity: its certificate and key
    #[command(after_help = CERT_CLIENT_HELP)]
    Client {
        /// The CA's directory
        #[arg(long, value_name = "DIR")]
        cluster: PathBuf,
        /// The client's name: letters, digits, `.`, `_`, `-`
        #[arg(long)]
        name: String,
        /// Restrict the client, and let it read the keys with this prefix; repeatable
        #[arg(long, value_name = "PREFIX")]
        read: Vec<OsString>,
        /// Restrict the client, and let it read and write the keys with this prefix; repeatable
        #[arg(long, value_name = "PREFIX")]
        write: Vec<OsString>,
        /// Output directory; created if missing, never overwritten
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Start a CA rotation: a new CA signs from now on, and the previous CA is still trusted
    #[command(after_help = "\
        If nobody has a separate certificate, you can run `cert drop-authority` at once, and copy the files only \
        afterwards. Running members stay connected, but other connections can fail until every machine has loaded \
        the new files.\n\n\
        Example: raftmap cert new-authority --cluster secrets/cluster")]
    NewAuthority {
        /// The CA's directory
        #[arg(long, value_name = "DIR")]
        cluster: PathBuf,
    },
    /// Finish a CA rotation: stop trusting the previous CA, once every member and client has a new identity
    #[command(after_help = "Example: raftmap cert drop-authority --cluster secrets/cluster")]
    DropAuthority {
        /// The CA's directory
        #[arg(long, value_name = "DIR")]
        cluster: PathBuf,
    },
    /// Revoke a key, and close the connections that were authenticated with it
    #[command(after_help = CERT_REVOKE_HELP)]
    Revoke {
        /// An identity's directory, a certificate, or the fingerprint that `cert show` prints
        #[arg(value_name = "PATH|FINGERPRINT")]
        key: String,
        #[command(flatten)]
        cluster: ClusterConnectionArgs,
    },
    /// Print an identity's owner and its key's fingerprint
    #[command(after_help = "Example: raftmap cert show secrets/node-1")]
    Show {
        /// An identity's directory, or a certificate
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
}

const CERT_CLIENT_HELP: &str = "\
Without --read and --write the client may access every key. With either it may access only those prefixes. \
The prefix '' matches every key.

A restricted client needs these rights:
  scan, watch, mirror, clearing a range: the whole range within one prefix; results are never filtered
  transaction: read for each condition, write for each step
  lock, semaphore or election `NAME`: write for `NAME/`
  MapReduce: write for `mapreduce/`
  `export`: read for every key, or for its `--prefix`
  `import`, `delete --prefix`: write for the file's keys, or for the prefix
  `bench`: write for its `--prefix`

A restricted client can still see the cluster's status, the number of pairs and log indexes. It can also fill the map, and use up \
client sessions, read snapshots and connections.

To issue a restricted certificate from your own CA, give it this URI as its subject alternative name:
  raftmap://CLUSTER/client/NAME?v=1&read=PREFIX&write=PREFIX
Put every `read` before the first `write`. In a prefix, percent-encode every byte except letters, digits and `/:-._`, in upper \
case. Always list this extended key usage, and no other:
  1.2.840.113556.1.8000.2554.23723.40471.4504.18681.47908.2117151.9567012

Examples:
  raftmap cert client --cluster secrets/cluster --name alice --out secrets/alice
  raftmap cert client --cluster secrets/cluster --name billing --read users/ --write bills/ \\
    --out secrets/billing";

const CERT_REVOKE_HELP: &str = "\
Requires a member's certificate, or a client certificate named `operator` or `operator-*`, other than the one being revoked. \
The secret cannot be revoked: replace it with `cert new-authority`.

Exit codes: 0 revoked, 1 refused, 3 requested but not committed in time, 4 not allowed, or no server responded.

A partitioned member learns of a revocation on its return. The watches, mirrors and waits for a lock of a client with that key \
end, and its locks are lost. A member with that key is cut off as in a partition, until it is renewed. A revocation that ended \
without a response may apply on only some members, and separate them from a member that still uses the key: renew that member.

Example: raftmap cert revoke secrets/app --identity secrets/operator";

/// Runs a `cert` subcommand.
pub(crate) async fn run(command: CertSubcommand, style: OutputStyle) -> CliCommandResult {
    match command {
        CertSubcommand::NewCluster { name, for_dir, out } => create_secret(name, for_dir, &out, style),
        CertSubcommand::Node { cluster, id, out } => {
            identity::issue_node(&cluster, id, &out).map_err(to_failure)?;
            print_issued_certificate(style, &format!("the identity of node {id}"), &out)
        }
        CertSubcommand::Client { cluster, name, read, write, out } => {
            let issued = match client_rights(&name, read, write)? {
                Some(rights) => identity::issue_restricted_client(&cluster, &name, &rights, &out),
                None => identity::issue_client(&cluster, &name, &out),
            };
            issued.map_err(to_failure)?;
            print_issued_certificate(style, &format!("the identity of client {name}"), &out)
        }
        CertSubcommand::NewAuthority { cluster } => start_ca_rotation(&cluster, style),
        CertSubcommand::DropAuthority { cluster } => finish_ca_rotation(&cluster, style),
        CertSubcommand::Revoke { key, cluster } => revoke(&key, &cluster, style).await,
        CertSubcommand::Show { path } => {
            let shown = identity::show(&path).map_err(to_failure)?;
            print_text_or_json(style, || identity_text(&shown), || identity_json(&shown))
        }
    }
}

/// Runs `cert new-cluster`, which writes a new secret to the directory `out`.
fn create_secret(
    name: Option<ClusterId>,
    for_dir: Option<PathBuf>,
    out: &Path,
    style: OutputStyle,
) -> CliCommandResult {
    // A data directory accepts only certificates with its cluster name, so a secret for an existing directory
    // must reuse that name. Otherwise the name is new.
    let authority = match for_dir {
        Some(dir) => {
            authority_for(dir).map_err(|error| CliFailure::new(CliExitCode::Storage, chain(&error)))?
        }
        None => name.map_or_else(Authority::new, Authority::named).map_err(to_failure)?,
    };

    authority.save(out).map_err(to_failure)?;
    print_new_secret(style, authority.cluster(), out)
}

/// Runs `cert new-authority`, which adds a new CA to the secret in `dir`.
fn start_ca_rotation(dir: &Path, style: OutputStyle) -> CliCommandResult {
    let cluster = identity::new_authority(dir).map_err(ca_rotation_failure)?;
    let next = format!(
        "give every member and client a new identity, or this directory if that is theirs, then run: raftmap cert drop-authority --cluster {}",
        dir.display()
    );
    print_ca_rotation_step(style, &format!("another authority of cluster {cluster}"), dir, &next)
}

/// Runs `cert drop-authority`, which removes the previous CA from the secret in `dir`.
fn finish_ca_rotation(dir: &Path, style: OutputStyle) -> CliCommandResult {
    let cluster = identity::drop_authority(dir).map_err(ca_rotation_failure)?;
    let next = format!(
        "copy {} to every member and client, over the one that they have, and ca-key.pem with it wherever the secret is the identity",
        dir.join("ca.pem").display()
    );
    print_ca_rotation_step(style, &format!("the only authority of cluster {cluster}"), dir, &next)
}

/// Returns the key prefixes to which `--read` and `--write` restrict the client `name`, or `None` if the client may
/// access every key.
fn client_rights(
    name: &str,
    read: Vec<OsString>,
    write: Vec<OsString>,
) -> Result<Option<Rights>, CliFailure> {
    if read.is_empty() && write.is_empty() {
        return Ok(None);
    }

    if name == "operator" || name.starts_with("operator-") {
        return Err(CliFailure::usage(
            "an operator can back up every key, so it cannot be restricted: choose another --name",
        ));
    }

    let bytes = |prefixes: Vec<OsString>| prefixes.into_iter().map(OsString::into_encoded_bytes).collect();
    Rights::new(bytes(read), bytes(write)).map(Some).map_err(CliFailure::usage)
}

/// Asks the cluster to revoke a key. `named` is the path of a certificate or an identity, or a fingerprint.
async fn revoke(named: &str, cluster: &ClusterConnectionArgs, style: OutputStyle) -> CliCommandResult {
    let key = resolve_fingerprint(named, cluster.options().identity.as_deref())?;
    cluster.connect()?.revoke_key(key.0).await.map_err(member::to_failure)?;

    // Warn where the revocation may not shut anybody out: a fingerprint may be mistyped, and a directory that also
    // holds the secret can issue another key.
    let path = Path::new(named);
    if !path.exists() {
        output::print_note(
            "raftmap: the cluster keeps no list of issued keys, so it cannot tell whether a certificate has this fingerprint; \
             compare it with `raftmap cert show`",
        );
    } else if path.join("ca-key.pem").exists() {
        output::print_note(&format!(
            "raftmap: {named} also holds the cluster's secret, which still works; replace that with raftmap cert new-authority"
        ));
    }

    print_text_or_json(style, || format!("key {key} is revoked"), || json!({ "revoked": key.to_string() }))
}

/// Returns the identity with which this command connects: the one in the directory `own`, or else the development
/// identity that is used on loopback. Returns `None` if it cannot be loaded.
fn own_identity(own: Option<&Path>) -> Option<Identity> {
    let role = CertificateRole::Client("operator".into());
    Identity::resolve(own, (Ipv4Addr::LOCALHOST, 0).into(), &role).ok()
}

/// Returns the fingerprint to revoke: that of the certificate or identity at the path `key`, or else `key` parsed as a
/// fingerprint.
///
/// Refuses the key of a CA, and a certificate of another cluster. To recognize them, it loads this command's own
/// identity from the directory `own`.
fn resolve_fingerprint(key: &str, own: Option<&Path>) -> Result<Fingerprint, CliFailure> {
    let own = own_identity(own);
    let refuse =
        |why: &str| Err(CliFailure::new(CliExitCode::No, format!("nothing was changed: {key} {why}")));
    let is_the_secret = "is the cluster's secret, whose holders issue their own keys; replace it with raftmap cert new-authority";

    if Path::new(key).exists() {
        let shown = identity::show(Path::new(key)).map_err(to_failure)?;
        if shown.is_secret {
            return refuse(is_the_secret);
        }

        // A certificate of another cluster is a mix-up: revoking it would leave the intended key valid.
        if own.is_some_and(|own| own.cluster() != shown.name.cluster) {
            return refuse("is of another cluster");
        }
        return Ok(shown.fingerprint);
    }

    // `key` is no path, so it must be a fingerprint. The leader refuses a CA's fingerprint too. It is checked here as
    // well, because a leader that has not loaded that CA yet would accept it.
    let fingerprint =
        key.parse().map_err(|why| CliFailure::usage(format!("there is no file {key:?}, and {why}")))?;
    if own.is_some_and(|own| own.trusted_fingerprints().contains(&fingerprint)) {
        return refuse(is_the_secret);
    }
    Ok(fingerprint)
}

/// Formats the output of `cert show`: the owner, the fingerprint, and which of the trusted CAs signed the certificate.
fn identity_text(shown: &CertificateSummary) -> String {
    let CertificateSummary { name, fingerprint, authorities, signed_by, .. } = shown;
    let signed_by = match (authorities, signed_by) {
        // A single certificate file comes without trusted CAs.
        (0, _) => String::new(),
        (_, None) => "\nsigned by    none of the authorities in ca.pem".into(),
        (_, Some(place)) => format!("\nsigned by    authority {place} of {authorities} in ca.pem"),
    };
    let owner = if shown.is_secret { "the secret".into() } else { name.role.to_string() };
    let remark = if shown.is_secret { " (of the CA, which cannot be revoked)" } else { "" };
    format!("{owner} of cluster {}\nfingerprint  {fingerprint}{remark}{signed_by}", name.cluster)
}

fn identity_json(shown: &CertificateSummary) -> serde_json::Value {
    json!({
        "role": shown.name.role.to_string(),
        "cluster": shown.name.cluster.to_string(),
        "fingerprint": shown.fingerprint.to_string(),
        "authorities": shown.authorities,
        "signed_by": shown.signed_by,
        "is_secret": shown.is_secret,
    })
}

/// Gives a failed step of a CA rotation its exit code: 1 if the step was refused, unless the files are the cause.
fn ca_rotation_failure(error: ExchangeError) -> CliFailure {
    match error {
        ExchangeError::Files(error) => to_failure(error),
        error => CliFailure::new(CliExitCode::No, chain(&error)),
    }
}

/// Gives an error of the certificate files its exit code. An invalid name or a missing directory is a usage error.
fn to_failure(error: IdentityError) -> CliFailure {
    let message = chain(&error);
    match error {
        IdentityError::ClientName { .. } | IdentityError::NodeId => CliFailure::usage(message),
        IdentityError::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
            CliFailure::usage(message)
        }
        IdentityError::Io { .. }
        | IdentityError::Exists { .. }
        | IdentityError::Permissions { .. }
        | IdentityError::Owner { .. }
        | IdentityError::Malformed { .. }
        | IdentityError::WrongRole { .. }
        | IdentityError::Needed { .. }
        | IdentityError::Make(_) => CliFailure::not_done(message),
    }
}

fn print_new_secret(style: OutputStyle, cluster: ClusterId, dir: &Path) -> CliCommandResult {
    let human = || {
        format!(
            "the secret of cluster {cluster} is in {}; back it up, and give it only to members and operators",
            dir.display()
        )
    };
    print_text_or_json(
        style,
        human,
        || json!({ "made": format!("the authority of cluster {cluster}"), "dir": dir }),
    )
}

/// Reports that the identity that `made` describes was written to `dir`.
fn print_issued_certificate(style: OutputStyle, made: &str, dir: &Path) -> CliCommandResult {
    let human = || format!("{made} is in {}; keep its key to yourself", dir.display());
    print_text_or_json(style, human, || json!({ "made": made, "dir": dir }))
}

/// Reports a step of a CA rotation: what the step has `made` in `dir`, and what the operator must do `next`.
fn print_ca_rotation_step(style: OutputStyle, made: &str, dir: &Path, next: &str) -> CliCommandResult {
    let human = || format!("{made} is in {}; {next}", dir.display());
    print_text_or_json(style, human, || json!({ "made": made, "dir": dir, "next": next }))
}

/// Prints the result of a subcommand that has taken effect, and so succeeds even if it cannot print.
fn print_text_or_json(
    style: OutputStyle,
    human: impl FnOnce() -> String,
    json: impl FnOnce() -> serde_json::Value,
) -> CliCommandResult {
    exit_after_effect(style.print(human, json), CliExitCode::Done)
}
