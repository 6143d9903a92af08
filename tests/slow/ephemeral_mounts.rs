//! `raftmap serve` on real mounts whose files do not last. Each run has a mount namespace of its own.

use std::process::{Command, Stdio};

use support::{CommandOutput, RunningProcess, free_address, raftmap_command};

use crate::process::wrapped;

/// What the refusal names, each with the command that mounts it at `volume`.
const MOUNTS: [(&str, &str); 4] = [
    ("(tmpfs)", "mount -t tmpfs none volume"),
    ("(ramfs)", "mount -t ramfs none volume"),
    ("emptyDir", "mkdir -p kubernetes.io~empty-dir/data && mount --bind kubernetes.io~empty-dir/data volume"),
    (
        "(overlay)",
        "mount -t tmpfs none layers && mkdir layers/lower layers/upper layers/work &&
         mount -t overlay -o lowerdir=layers/lower,upperdir=layers/upper,workdir=layers/work none volume",
    ),
];

#[test]
fn serve_refuses_each_ephemeral_mount_for_other_machines_unless_that_is_allowed() {
    let home = tempfile::tempdir().unwrap();
    raftmap::net::identity::new_cluster(&home.path().join("secret")).unwrap();
    let mut certify = raftmap_command(&["cert", "node", "--cluster", "secret", "--id", "1", "--out", "tls"]);
    CommandOutput::run(certify.current_dir(&home)).expect_code(0);
    for name in ["volume", "layers"] {
        std::fs::create_dir(home.path().join(name)).unwrap();
    }

    for (kind, mount) in MOUNTS {
        // The script lists what the node has left on the mount.
        let script = format!("{mount} || exit 99; \"$@\"; code=$?; ls -A volume; exit $code");
        let serve = |flags: &str| -> Command {
            let line = format!("serve --exit-with-stdin --dir volume/data --identity secret {flags}");
            let mut serve = raftmap_command(&Vec::from_iter(line.split(' ')));
            serve.current_dir(&home);
            wrapped(&["unshare", "--map-root-user", "--mount", "sh", "-c", &script, "sh"], &serve)
        };
        let everywhere = || format!("--listen :{}", free_address().port());
        let on_loopback = || format!("--listen {}", free_address());
        let redis = "--redis :0 --redis-tls tls";

        for flags in [everywhere(), format!("{} {redis}", on_loopback())] {
            let refused = CommandOutput::run(&mut serve(&flags)).expect_code(5);
            assert!(refused.stderr.contains(kind), "{refused:?}");
            assert!(
                refused.stderr.contains("--allow-ephemeral-storage") && refused.stdout.is_empty(),
                "{refused:?}"
            );
        }
        for flags in [on_loopback(), format!("{} --allow-ephemeral-storage", everywhere())] {
            RunningProcess::start(serve(&flags).stdin(Stdio::piped())).wait_for_line("listens on");
        }
    }
}
