//! Public types in JSON, and the errors of typed maps whose JSON does not fit.

use std::fmt::Debug;

use raftmap::blocking::Map;
use raftmap::cluster::Metrics;
use raftmap::typed::TypedError;
use raftmap::{Address, Condition, Error, Keys, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::handles::HOUR;

/// Reads `value` back from a string, from a reader, which lends nothing, and from a tree of values.
#[track_caller]
fn assert_round_trips<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) {
    let text = serde_json::to_string(value).unwrap();
    assert_eq!(&serde_json::from_str::<T>(&text).unwrap(), value);
    assert_eq!(&serde_json::from_reader::<_, T>(text.as_bytes()).unwrap(), value);
    assert_eq!(&serde_json::from_value::<T>(serde_json::to_value(value).unwrap()).unwrap(), value);
}

#[test]
fn public_types_read_the_json_that_they_write() {
    let range = Keys::Range { start: "a".into(), end: Some(vec![0xFF, 0].into()) };
    let count = Condition::Count { keys: range.clone(), pairs: 0..=3, since: u64::MAX };
    let transaction = Transaction::new().when(count).when(Condition::holds("a", [0xFF])).clear(Keys::all());
    assert_round_trips(&transaction.put_for("a", "", HOUR).add("n", -1).push("q/", "\"\n"));
    assert_round_trips(&range);
    assert_round_trips(&"db-1:7001".parse::<Address>().unwrap());
    assert_round_trips(&Metrics::from_iter([("a \"name\"".to_owned(), 7)]));

    let map = Map::temporary().unwrap();
    map.put([0xFF], "value").unwrap();
    assert_round_trips(&map.get([0xFF]).unwrap().unwrap());
    assert_round_trips(&map.range(Keys::all()).next().unwrap().unwrap());
    assert_round_trips(&map.members().unwrap());

    let report = map.node().unwrap().report().unwrap();
    assert_round_trips(&report.status);
    assert_round_trips(&report.metrics);
    assert_round_trips(&report.node_info);
    assert_round_trips(&report.cluster_info);
}

#[test]
fn a_typed_error_names_its_key_as_the_program_wrote_it() {
    let map = Map::temporary().unwrap();
    let assert_names = |error: TypedError, name: &str| {
        assert!(matches!(error, TypedError::Value { .. }) && !error.is_retryable() && !error.is_in_doubt());
        assert!(error.to_string().starts_with(&format!("the value of `{name}` does not")), "{error}");
    };

    map.typed::<u64, bool>("users").put(&300, &true).unwrap();
    let users = map.typed::<u64, f64>("users");
    assert_names(users.get(&300).unwrap_err(), "users/300");
    assert_names(users.range(.., 9).unwrap_err(), "users/300");
    assert_names(Transaction::new().put_in(&users, &7, &f64::NAN).unwrap_err(), "users/7");
    let Err(TypedError::Value { key, source }) = users.get(&300) else { panic!("it was decoded") };
    assert_eq!((key, source.line(), source.column()), (users.key(&300), 1, 4));

    let sales = map.typed::<(String, i16, u8), f64>("sales");
    assert_names(sales.put(&("köln".into(), -2, 5), &f64::NAN).unwrap_err(), "sales/köln/-2/5");
    assert_names(sales.within(&"a`: b".into()).put(&(1, 2), &f64::NAN).unwrap_err(), "sales/a\\x60: b/1/2");
    assert_names(map.typed::<String, f64>("tags").put(&"red".into(), &f64::NAN).unwrap_err(), "tags/red");
}

#[test]
fn a_typed_error_says_whether_its_call_is_in_doubt_or_may_be_repeated() {
    let answers = |error: Error| {
        let error = TypedError::from(error);
        (error.is_in_doubt(), error.is_retryable())
    };
    assert_eq!(answers(Error::SessionExpired), (true, false));
    assert_eq!(answers(Error::NoLeader), (false, true));
}
