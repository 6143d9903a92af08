//! The rows of calls on the map as a whole: backups, compaction, the quota, opening, sessions and the Redis listener.

use super::*;

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::backup", |it| {
            assert_eq!(it.across(|| it.root.backup(it.file())).unwrap(), check_backup(&it.file()));
        }),
        both!("Clerk::backup_with_progress", |it| {
            let backup = it.across(|| it.root.backup_with_progress(it.file(), drop)).unwrap();
            assert_eq!(backup, check_backup(&it.file()));
        }),
        with_async!("Node::compact", |it| it.across(|| it.node.compact()).unwrap()),
        blocking!("Map::compact", |it| it.across(|| it.root.compact()).unwrap()),
        both!("Clerk::quota", |it| assert!(it.across(|| it.root.quota()).unwrap().used > 0)),
        both!("Clerk::set_quota", |it| {
            it.across(|| it.root.set_quota(Some(QUOTA_BYTES))).unwrap();
            assert_eq!(it.wait(it.root.quota()).unwrap().set, Some(QUOTA_BYTES));
        }),
        both!("Clerk::limits", |it| assert_eq!(it.across(|| it.root.limits()).unwrap(), Default::default())),
        with_async!("Node::open_with", |it| {
            let opened = it.across(|| Node::open_with(it.dir(), shared().guest())).unwrap();
            assert_is_fixed_07(it.wait(opened.within(FIXED_PREFIX).get("07")).unwrap());
            it.wait(opened.shutdown()).unwrap();
        }),
        blocking!("Map::open_with", |it| {
            let opened = it.across(|| Map::open_with(it.dir(), shared().guest())).unwrap();
            assert_is_fixed_07(opened.within(FIXED_PREFIX).get("07").unwrap());
        }),
        // All rows of an API share one session, so these two have a guest of their own.
        with_async!("Clerk::close_session", |it| {
            let guest = it.wait(Node::open_with(it.dir(), shared().guest())).unwrap();
            it.wait(guest.delete("absent")).unwrap();
            it.across(|| guest.close_session()).unwrap();
            assert!(!it.wait(guest.delete("absent")).unwrap());
            it.wait(guest.shutdown()).unwrap();
        }),
        blocking!("Map::close_session", |it| {
            let guest = Map::open_with(it.dir(), shared().guest()).unwrap();
            guest.delete("absent").unwrap();
            it.across(|| guest.close_session()).unwrap();
            assert!(!guest.delete("absent").unwrap());
        }),
        with_async!("redis::listen", |it| {
            let mut options = redis::Options::new(([127, 0, 0, 1], 0).into());
            options.deadline = DEADLINE;
            let listener = it.wait(redis::listen(&it.own, &options)).unwrap();
            let mut client = BufReader::new(TcpStream::connect(listener.address()).unwrap());
            let mut ask = |command: &str| {
                client.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
                (&mut client).lines().next().unwrap().unwrap()
            };
            assert_eq!(it.call_across_takeover(|| [ask("DBSIZE"), ask("INCR key")]), [":0", ":1"]);
            it.assert_holds("key", "1");
        }),
    ]
}
