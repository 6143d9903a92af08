//! Scripts: atomicity over members, and the limits of the sandbox. `tools` compares their replies with a real server's.

use super::client::{LONG_DEADLINE_FLAGS, assert_no_increment_is_lost, connect, start, start_three};

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_reads_and_writes_loses_no_update_on_any_member() {
    let (cluster, ports) = start_three(&LONG_DEADLINE_FLAGS).await;
    let add = r#"EVAL "return redis.call('set', KEYS[1], redis.call('get', KEYS[1]) + 1)" 1 n"#;
    assert_no_increment_is_lost(&cluster, &[ports.clone(), ports].concat(), add, "+OK", 10);
}

#[test]
fn a_script_that_fails_or_reaches_a_limit_changes_nothing() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    let mut check = |script: &str, says: &str| {
        let script = format!("redis.call('set', 'k', 1) redis.call('publish', 'c', 1) {script}");
        let reply = client.call(&["EVAL", &script, "0"]);
        assert!(reply.starts_with("-ERR") && reply.contains(says), "{script}: {reply}");
        assert_eq!(client.pipeline("EXISTS k"), ":0", "{script}");
    };
    check("error('mine')", "mine");
    check("redis.call('lpush', 'l', 1)", "raftmap holds strings");
    check("redis.call('flushall')", "inside a script");
    check("redis.call('eval', 'return 1', 0)", "inside a script");
    check("local s = 'x' while true do s = s .. s end", "32 MiB of memory");
    // Lua hashes only some bytes of a long string. Strings that differ in their last bytes alone would collide, and take seconds.
    check("local t = {} for n = 1, 1e6 do t[n] = (n .. 'x'):rep(200) end", "32 MiB of memory");
    check("local function f() return 1 + f() end f()", "stack overflow");
    check(
        "local function f() return ('x'):gsub('x', function() return (assert(pcall(f))) end) end f()",
        "stack overflow",
    );
    check("return ('a'):rep(1e5):find(('a?'):rep(1e5))", "pattern too complex");
    check("return unpack({}, -2, 2^31 - 1)", "out of range");
    check("local t = {} t[1] = t return t", "nests 32 tables");
    check("local t = {('x'):rep(999)} for n = 1, 30 do t = {t, t} end return t", "16 MiB");
    check("local s = ('x'):rep(1e6) for n = 1, 99 do redis.call('set', s, '') end", "16 MiB");
    check("for n = 1, 5000 do redis.call('set', n, '') end", "over the limit of 4096");
    check(
        "local s, t = ('x'):rep(1e6), {} for n = 1, 40 do t[n] = s end cjson.encode(t)",
        "32 MiB of memory",
    );
    check("cjson.encode_max_depth(1e9) local t = {} t.t = t cjson.encode(t)", "excessive nesting (2001)");
    check("cjson.decode_max_depth(1e9) cjson.decode(('{\"k\":'):rep(1e5))", "nested data structures (2001)");
    check(&" ".repeat(70_000), "64 KiB");
}

#[test]
fn an_endless_script_is_stopped_and_changes_nothing() {
    let (alone, port) = start(&[]);
    let mut client = connect(&port);
    for endless in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "('a'):rep(50):find(('a*'):rep(50) .. 'b')",
        "local s = ('a'):rep(2^20) s:find(('a'):rep(2^19) .. 'b', 1, true)",
        "while true do (''):rep(2^29) end",
        "table.insert({}, -2^29, 1)",
        "local s, t = ('a'):rep(2^18), {} for n = 1, 1e5 do t[n] = s end table.sort(t)",
        "local s = ('a'):rep(2^16) while true do s:upper() end",
        "local s = ('a'):rep(2^22) while true do local t = s .. s end",
    ] {
        let reply = client.call(&["EVAL", &format!("redis.call('set', 'k', 1) do {endless} end"), "0"]);
        assert!(reply.starts_with("-ERR") && reply.contains("was stopped after"), "{endless}: {reply}");
    }
    alone.call(&["get", "k"]).expect_code(1);
}

/// Each loop has few instructions, and the node's processor time for scripts is ample.
#[test]
fn the_work_of_library_functions_counts_as_instructions() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    // The first call spends nearly all steps at no cost.
    let before = "local s, t = ('1'):rep(7000), {} for n = 1, 7000 do t[n] = '' end \
                  pcall(table.insert, 'no table', -39.68e6, 1)";
    let mut eval =
        |call: &str| client.call(&["EVAL", &format!("{before} for n = 1, 400 do {call} end"), "0"]);
    assert_eq!(eval("s:len()"), "$-1");
    for call in [
        "s:upper()",
        "s:lower()",
        "s:reverse()",
        "s:sub(2)",
        "s:rep(1)",
        "s:byte(1, -1)",
        "('%s'):format(s)",
        "s:gsub('^', '')",
        "tonumber(s)",
        "unpack(t)",
        "table.concat(t)",
        "table.maxn(t)",
        "redis.call('echo', s)",
        "cjson.encode(s)",
        "cjson.decode(s)",
    ] {
        let reply = eval(call);
        assert!(reply.contains("stopped after 10000000 instructions"), "{call}: {reply}");
    }
}

#[test]
fn a_script_sees_no_globals_of_earlier_scripts_in_a_transaction() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    let look = "EVAL \"return {#KEYS, #ARGV, ('x'):len(), math.floor(1.5), cjson.encode(1 / 3), pcall(function() \
                return own end), table.own or 0, redis.own or 0, (''):upper(), redis.call('exists', 'k')}\" 0";
    let first = client.pipeline(look);
    assert!(first.starts_with("*10 "), "{first}");
    for change in [
        "KEYS[1], ARGV[1] = 1, 1",
        "rawset(_G, 'own', 1)",
        "string.len = nil",
        "math.floor = math.ceil",
        "redis.own = 1",
        "getmetatable('').__index = {}",
        "getmetatable(_G).__index = nil",
        "setmetatable(_G, nil)",
        "setmetatable(_G, {__metatable = getmetatable(_G)})",
        "setmetatable(table, {__index = {own = 1}})",
        "cjson.encode_number_precision(3)",
        "next, pairs, rawset = tostring, tostring, tostring",
    ] {
        let replies = client.pipeline(&format!("MULTI\nEVAL \"{change}\" 0\n{look}\n{look}\nEXEC"));
        assert!(replies.ends_with(&format!("*3 $-1 {first} {first}")), "{change}: {replies}");
    }
}

#[test]
fn a_script_has_no_files_modules_bytecode_or_leftovers() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    let mut eval = |script: &str| client.call(&["EVAL", script, "0"]);
    let names = "local all = {} for name in pairs(LIBRARY) do all[#all + 1] = name end table.sort(all) \
                 return {ok = table.concat(all, ' ')}";
    assert_eq!(
        eval(&names.replace("LIBRARY", "_G")),
        "+ARGV KEYS _G _VERSION assert error getmetatable ipairs math next pairs pcall rawequal rawget rawset redis select \
         setmetatable string table tonumber tostring type unpack xpcall"
    );
    assert_eq!(
        eval(&names.replace("LIBRARY", "getmetatable('').__index")),
        "+byte char find format gmatch gsub len lower match rep reverse sub upper"
    );
    assert!(eval("\x1bLuaQ\0").contains("binary chunk"));
    assert_eq!(eval("rawset(_G, 'left', 1) string.len = nil return 1"), ":1");
    assert_eq!(eval("return {('x'):len(), rawget(_G, 'left')}"), "*1 :1");
}

#[test]
fn the_script_cache_evicts_the_least_recently_used_script() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    let [used, unused] =
        ["return 1", "return 2"].map(|script| client.call(&["SCRIPT", "LOAD", script])[4..].to_owned());
    for n in 0..140 {
        client.call(&["SCRIPT", "LOAD", &format!("return {n} --{}", "x".repeat(64_000))]);
        client.assert_replies_start_with(&format!("EVALSHA {used} 0"), ":1");
    }
    client.assert_replies_start_with(&format!("EVALSHA {unused} 0"), "-NOSCRIPT");
}

/// The counter is not the script's first key, and names a further one.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_scripts_on_declared_and_derived_keys_lose_no_update() {
    let (cluster, ports) = start_three(&LONG_DEADLINE_FLAGS).await;
    let script = "local n = redis.call('incr', KEYS[2]) return redis.call('setnx', 'job:' .. n, '') == 1 and {ok = 'NEW'}";
    let ports = [ports.clone(), ports.clone(), ports].concat();
    assert_eq!(
        assert_no_increment_is_lost(&cluster, &ports, &format!("EVAL \"{script}\" 2 a n"), "+NEW", 10),
        0
    );
}
