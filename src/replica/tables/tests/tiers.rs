//! Which tables a merge by size takes after a load in key order.

use super::*;
use crate::kv::{Transact, Transaction};

impl Member {
    /// Keys 0 to 799 are in twenty tables, each of which also has the last `shared_keys` of the table before it.
    fn loaded_in_key_order(shared_keys: u32) -> Self {
        let mut member = Self::new();
        for table in 1..20 {
            member.put_table(40 * table - shared_keys..40 * (table + 1));
            assert_eq!(member.run_jobs(), [0; 0]);
        }
        member
    }

    /// Adds a small table whose range of keys spans the whole map, and runs the merges that are then due.
    fn overwrite_at_both_ends(&mut self, round: u32) -> Vec<usize> {
        self.put(round..round + 1);
        self.put_table(799 - round..800 - round);
        self.run_jobs()
    }

    /// Gives the key a new TTL, and leaves its pair as it is.
    fn touch(&mut self, key: u32) {
        let transaction = Transaction::new().touch(format!("{key:04}"), Duration::from_secs(3_600));
        let transact = Transact { id: self.next_request_id(), transaction };
        self.apply(Request::Transact { owner: OWNER, transact });
    }

    /// Adds the table with this number to a load in key order, and runs the merges that are then due. The first of the
    /// table's forty keys has a TTL.
    fn load_table(&mut self, number: u32) {
        let first_key = 40 * number;
        self.put(first_key..first_key + 1);
        self.touch(first_key);
        self.put_table(first_key + 1..first_key + 40);
        self.run_jobs();
    }

    fn table_names(&self) -> Vec<raftmap_storage::table::TableName> {
        self.map.tables().iter().map(Table::name).collect()
    }
}

#[test]
fn scattered_overwrites_are_merged_with_each_other_and_never_with_a_load_in_key_order() {
    for shared_keys in [0, 2] {
        let mut member = Member::loaded_in_key_order(shared_keys);
        let loaded = member.table_names();
        for round in 0..100 {
            member.overwrite_at_both_ends(round);
            assert!(member.table_names().starts_with(&loaded), "round {round}");
            assert!(member.map.tables().len() <= loaded.len() + 14, "round {round}");
        }
    }
}

/// After loads of around 24 tables, adds a table with the writes of `change` and as many new keys as the others have.
fn assert_no_merge_of_the_load_after(change: impl Fn(&mut Member)) {
    for tables in 22..=26 {
        let mut member = Member::new();
        for number in 0..tables {
            member.load_table(number);
        }
        let loaded = member.table_names();

        change(&mut member);
        member.load_table(tables);
        assert!(member.table_names().starts_with(&loaded), "after {tables} tables");
    }
}

#[test]
fn overwrites_do_not_begin_the_merge_that_the_next_table_of_a_load_would() {
    assert_no_merge_of_the_load_after(|member| member.put(0..20));
    assert_no_merge_of_the_load_after(|member| member.put(400..420));
}

#[test]
fn deletes_do_not_begin_the_merge_that_the_next_table_of_a_load_would() {
    assert_no_merge_of_the_load_after(|member| {
        for key in 400..420 {
            member.write(Command::Delete { key: format!("{key:04}").into() });
        }
    });
}

#[test]
fn new_ttls_do_not_begin_the_merge_that_the_next_table_of_a_load_would() {
    assert_no_merge_of_the_load_after(|member| member.touch(400));
}

#[test]
fn a_small_table_below_a_large_one_is_no_reason_to_rewrite_that() {
    let mut member = Member::new();
    member.put_table(0..800);
    let loaded = member.table_names();
    for round in 0..10 {
        member.overwrite_at_both_ends(round);
        assert!(member.table_names().starts_with(&loaded), "round {round}");
    }
}

#[test]
fn a_series_is_merged_when_the_tables_near_their_limit() {
    let member = Member::loaded_in_key_order(0);
    let largest_due = |is_crowded| super::super::tiers::due_tiers(member.map.tables(), is_crowded).next();
    assert!(largest_due(false).is_none());
    assert_eq!(largest_due(true).map(<[Table]>::len), Some(20));
}
