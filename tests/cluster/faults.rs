//! A node whose disk fails or fills up: its errors, the calls that still work, and the data that survives.

use std::error::Error;

use raftmap::storage::model::{FaultEffect, FsOperation, ModelFs, PowerCutEffect, ScheduledFsFault};
use raftmap::{Clerk, Error as CallError, Node, NodeConfig};
use support::{Member, eventually, free_address, node_config, within_deadline};

type TestResult = Result<(), Box<dyn Error>>;

async fn start_single_node(fs: &ModelFs) -> Result<Member, Box<dyn Error>> {
    start_node_with_log_bound(1 << 20, fs).await
}

async fn start_node_with_log_bound(bytes: u64, fs: &ModelFs) -> Result<Member, Box<dyn Error>> {
    let config = NodeConfig { max_raft_state: Some(bytes), ..node_config(1, "/model/1", free_address()) };
    Ok(Node::start_on(fs.clone(), raftmap::NodeOptions::of(config).standalone()).await?.into())
}

/// Waits until the background job of a new node has written the spare segment, and given it its name.
async fn wait_for_spare_segment(fs: &ModelFs) {
    let segments =
        || fs.files().iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).count();
    eventually("the spare segment", async || segments() > 1).await;
}

/// Why the node has stopped by itself.
async fn wait_for_fault(member: &Member) -> String {
    within_deadline(member.node.stopped()).await.expect("it stopped by itself").to_string()
}

/// Waits until the node has noticed that there is room again, and accepts a write.
async fn put_until_accepted(clerk: &Clerk, value: &str) {
    let put = async || {
        let put = clerk.put("again", value).await;
        assert!(matches!(put, Ok(_) | Err(CallError::NoSpace)), "{put:?}");
        put
    };
    eventually("a write to be accepted", put).await;
}

/// Puts a key while the next sync fails. `None`: that was another sync than the put's, such as one of a state file.
async fn put_with_failing_sync(
    node: &Member,
    fs: &ModelFs,
    effect: FaultEffect,
) -> Option<raftmap::Result<u64>> {
    fs.keep_trace();
    fs.schedule_fault(ScheduledFsFault { on: Some(FsOperation::SyncData), after: 0, effect, lasting: false });
    let put = node.put("doubtful", "2").await;
    let calls = fs.trace();
    let at = calls.iter().position(|call| call.op == FsOperation::SyncData)?;
    let is_segment = calls[at].path.to_string_lossy().contains("/seg-");
    let is_written =
        calls[..at].iter().any(|call| call.op == FsOperation::WriteAt && call.path == calls[at].path);
    (is_segment && is_written).then_some(put)
}

async fn check_failed_sync_stops_node(effect: FaultEffect) -> TestResult {
    let (fs, node, put) = within_deadline(async {
        loop {
            let fs = ModelFs::new(7);
            let node = start_single_node(&fs).await?;
            node.put("kept", "1").await?;
            if let Some(put) = put_with_failing_sync(&node, &fs, effect).await {
                return Ok::<_, Box<dyn Error>>((fs, node, put));
            }
        }
    })
    .await?;
    let error = put.expect_err("its sync failed");
    assert!(matches!(error, CallError::Unknown(_)), "{error}");
    // The fault was a single one: later syncs would succeed, and are never tried.
    let fault = wait_for_fault(&node).await;
    assert!(fault.contains("seg-") && fault.contains("offset") && fault.contains("restart"), "{fault}");
    assert!(node.get("kept").await.is_err(), "a stopped node serves nothing");
    drop(node);

    let node = start_single_node(&fs.fork_after_process_kill()).await?;
    assert_eq!(node.get("kept").await?.expect("it was acknowledged").value, "1");
    node.put("after", "3").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_that_lost_the_bytes_stops_the_node() -> TestResult {
    check_failed_sync_stops_node(FaultEffect::SyncDropped).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_that_kept_the_bytes_stops_the_node() -> TestResult {
    check_failed_sync_stops_node(FaultEffect::SyncKept).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_log_write_stops_the_node() -> TestResult {
    let fs = ModelFs::new(8);
    let node = start_single_node(&fs).await?;
    node.put("kept", "1").await?;
    let fails = async || {
        fs.schedule_fault(ScheduledFsFault {
            on: Some(FsOperation::WriteAt),
            after: 0,
            effect: FaultEffect::Eio,
            lasting: false,
        });
        node.put("doubtful", "2").await.is_err()
    };
    // The write of `COMMIT`, on which nothing depends, may meet the fault before the log does.
    assert!(fails().await || fails().await || fails().await);
    wait_for_fault(&node).await;
    drop(node);
    let node = start_single_node(&fs.fork_after_process_kill()).await?;
    assert_eq!(node.get("kept").await?.expect("it was acknowledged").value, "1");
    Ok(())
}

/// Where a file system copies on write, writing over what is there takes room, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_overwrite_on_a_full_disk_waits_for_space_while_reads_continue() -> TestResult {
    let fs = ModelFs::new(12);
    let node = start_single_node(&fs).await?;
    // If the spare met the full disk first, the node would refuse the put that is meant to wait.
    wait_for_spare_segment(&fs).await;
    node.put("kept", "1").await?;
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::WriteAt),
        after: 0,
        effect: FaultEffect::Enospc,
        lasting: true,
    });
    let meanwhile = async {
        eventually("the write to find no room", async || node.node.node_status().await.unwrap().no_space)
            .await;
        let refused = node.put("refused", "3").await;
        assert!(matches!(refused, Err(CallError::NoSpace)), "{refused:?}");
        assert_eq!(node.get("kept").await.unwrap().expect("reads go on").value, "1");
        assert_eq!(node.get("waits").await.unwrap(), None);
        fs.heal();
    };
    let (waited, ()) = tokio::join!(node.put("waits", "2"), meanwhile);
    waited.expect("it had its place in the log");
    put_until_accepted(&node, "4").await;
    assert_eq!(node.get("waits").await?.expect("it was acknowledged").value, "2");
    drop(node);
    let node = start_single_node(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)).await?;
    assert_eq!(node.get("again").await?.expect("it was acknowledged").value, "4");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_directory_sync_during_a_snapshot_stops_the_node() -> TestResult {
    let fs = ModelFs::new(10);
    let node = start_node_with_log_bound(2_000, &fs).await?;
    node.put("kept", "1").await?;
    // Segments are far larger than this log. Once the spare is there, the next directory sync is the snapshot's.
    wait_for_spare_segment(&fs).await;
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::SyncDir),
        after: 0,
        effect: FaultEffect::SyncDropped,
        lasting: false,
    });
    let mut puts = 0;
    while node.put("more", vec![b'x'; 200]).await.is_ok() {
        puts += 1;
        assert!(puts < 1_000, "the node goes on over a snapshot whose name may be lost");
    }
    let fault = wait_for_fault(&node).await;
    assert!(fault.contains("sync"), "{fault}");
    drop(node);
    let node = start_node_with_log_bound(2_000, &fs.fork_after_power_cut(PowerCutEffect::LoseAll)).await?;
    assert_eq!(node.get("kept").await?.expect("it was acknowledged").value, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_on_a_full_disk() -> TestResult {
    let fs = ModelFs::new(11);
    let node = start_single_node(&fs).await?;
    node.put("kept", "1").await?;
    wait_for_spare_segment(&fs).await;
    drop(node);
    let fs = fs.fork_after_process_kill();
    fs.set_quota(Some(fs.used()));
    let node = start_single_node(&fs).await?;
    assert_eq!(node.get("kept").await?.expect("it was acknowledged").value, "1");
    // The spare segment that it had before takes deletes, and is kept for them.
    assert!(matches!(node.put("more", "2").await, Err(CallError::NoSpace)));
    node.delete("kept").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_writes_serves_reads_and_recovers() -> TestResult {
    let fs = ModelFs::new(9);
    let node = start_single_node(&fs).await?;
    node.put("kept", "1").await?;
    fs.set_quota(Some(fs.used()));
    let mut acknowledged = 0;
    let refusal = loop {
        match node.put(format!("key-{acknowledged}"), vec![b'x'; 100_000]).await {
            Ok(_) => acknowledged += 1,
            Err(error) => break error,
        }
        assert!(acknowledged < 1_000, "the quota holds");
    };
    assert!(matches!(refusal, CallError::NoSpace), "{refusal}");
    assert_eq!(node.get("kept").await?.expect("reads go on").value, "1");
    assert_eq!(node.len().await?, acknowledged + 1);
    fs.set_quota(None);
    put_until_accepted(&node, "2").await;
    Ok(())
}

/// A single node syncs frequent small writes on the thread of its replica, which then answers no request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_that_hangs_on_the_replicas_thread_is_named_by_the_monitor_until_it_ends() -> TestResult {
    let fs = ModelFs::new(1);
    let member = start_single_node(&fs).await?;
    let monitor = member.node.monitor().with_deadline(support::DEADLINE);
    member.put("key", "before").await?;

    let (answer, answered) = std::sync::mpsc::channel::<()>();
    let (note_hang, mut hangs) = tokio::sync::mpsc::unbounded_channel();
    fs.after_each_call(move |operation| {
        if operation == FsOperation::SyncData && std::thread::current().name() == Some("raftmap-node") {
            let _ended = note_hang.send(());
            let _answered = answered.recv();
        }
    });
    let write_for_ever = async {
        loop {
            member.put("key", "meanwhile").await.unwrap();
        }
    };
    tokio::select! {
        _ = within_deadline(hangs.recv()) => {}
        () = write_for_ever => {}
    }

    let verdict = within_deadline(monitor.readiness()).await?;
    assert!(verdict.to_string().contains("disk hangs"), "{verdict}");
    let metrics = within_deadline(monitor.metrics_text()).await?;
    assert!(metrics.contains("raftmap_apply_stalled{cause=\"disk\"} 1"), "{metrics}");

    drop(answer);
    member.put("key", "after").await?;
    eventually("the node to be ready", async || monitor.readiness().await.unwrap().is_ready()).await;
    assert!(monitor.metrics_text().await?.contains("raftmap_apply_stalled{cause=\"disk\"} 0"));
    Ok(())
}
