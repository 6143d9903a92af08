//! No script sees or changes what another has left in a sandbox.

use super::*;
use crate::redis::database::RedisDatabase;

/// Describes every value that a script can reach, without addresses.
const SURVEY: &str = r"
    local seen, lines = {}, {}
    local function visit(path, value)
      local kind = type(value)
      lines[#lines + 1] = path .. ' ' .. ((kind == 'table' or kind == 'function') and kind or tostring(value))
      if kind ~= 'table' and kind ~= 'function' then return end
      lines[#lines + 1] = seen[value] or 'first'
      if seen[value] then return end
      seen[value] = path
      if kind == 'function' then return end
      for name, field in next, value do visit(path .. '.' .. tostring(name), field) end
      visit(path .. ' meta', getmetatable(value))
    end
    visit('_G', _G) visit('cjson', cjson) visit('strings', getmetatable(''))
    return {lines, cjson.encode(1 / 3), ('x'):rep(2), redis.call('echo', 1), (pcall(function() own = 1 end))}";

/// Counts the allocations until the collector clears a weak table, up to `ARGV[1]`.
const COLLECTOR_PROBE: &str = "
    local weak = setmetatable({{}}, {__mode = 'v'})
    for n = 1, ARGV[1] do if not weak[1] then return n end local garbage = {} end";

const DEPTH_PROBE: &str = "local n = 0 local function f() n = n + 1 f() end pcall(f) return n";

/// Scripts that try to leave something behind.
const LEAVERS: &[&str] = &[
    "KEYS[1], ARGV[1] = 1, 1",
    "KEYS, ARGV = nil, nil",
    "rawset(_G, 'own', 1)",
    "_G._G = 1",
    "next, pairs, rawset, type = tostring, tostring, tostring, tostring",
    "string.rep = nil",
    "math.floor = math.ceil",
    "redis.call = redis.log",
    "rawset(redis, 'own', 1)",
    "table.insert(math, 1)",
    "getmetatable('').__index = {}",
    "getmetatable('').__index.own = 1",
    "getmetatable('').__metatable = 1",
    "getmetatable(_G).__newindex = nil",
    "getmetatable(_G).__mode = 'v'",
    "setmetatable(_G, nil)",
    "setmetatable(_G, {__metatable = 1})",
    "setmetatable(table, {__index = {own = 1}, __metatable = 1})",
    "cjson.encode_number_precision(3)",
    "cjson.encode = nil",
    "cjson.new().encode_number_precision(3)",
    "redis.error_reply('a').own = 1 redis.pcall().own = 1",
    "local function mark(t) if t and not rawget(t, 'own') then rawset(t, 'own', 1) mark(getmetatable(t)) \
     for _, v in next, t do if type(v) == 'table' then mark(v) end end end end mark(_G) mark(cjson) mark(getmetatable(''))",
];

/// The ways in which a script ends, and a part of each reply.
const ENDINGS: &[(&str, &str)] = &[
    ("return 7", "Integer(7)"),
    ("error('mine')", "mine"),
    ("local t = {} t[1] = t return t", "nests 32 tables"),
    ("table.insert({}, -2^29, 1)", "10000000 instructions"),
    ("local s = 'x' for n = 1, 30 do s = s .. s end", "32 MiB of memory"),
    ("return pcall(function() local s = 'x' for n = 1, 30 do s = s .. s end end)", "Nil"),
];

struct Fixture {
    evaluator: Evaluator,
    sandbox: LuaSandbox,
}

impl Fixture {
    fn new() -> Self {
        let evaluator = Evaluator { cache: ScriptCache::default(), time_max: Duration::from_secs(60) };
        Self { evaluator, sandbox: LuaSandbox::default() }
    }

    /// The key `k` is absent at first.
    fn call(&mut self, words: &[&str]) -> String {
        let database = RedisDatabase::from_prefixes(&[]).unwrap().remove(0);
        let mut draft = TransactionDraft::new(database.into(), [("k".into(), None)].into());
        let words = words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes()));
        let command = RedisCommand::parse(words.collect()).unwrap();
        self.sandbox.grant_time(self.evaluator.time_max);
        match self.evaluator.evaluate_command(&mut draft, &command, &mut self.sandbox) {
            Ok(reply) => format!("{reply:?}"),
            Err(error) => error.to_string(),
        }
    }

    fn eval(&mut self, script: &str) -> String {
        self.call(&["EVAL", script, "0"])
    }
}

#[test]
fn a_script_changes_no_table_of_a_later_one_however_it_ends() {
    let mut fixture = Fixture::new();
    let first = fixture.eval(SURVEY);
    assert!(first.contains("_G.math.floor function"), "{first}");
    for leaver in LEAVERS {
        for (ending, says) in ENDINGS {
            let script = format!("do {leaver} end {ending}");
            let reply = fixture.eval(&script);
            assert!(reply.contains(says), "{script}: {reply}");
            assert!(fixture.eval(SURVEY) == first, "{script}");
        }
    }
}

#[test]
fn a_script_that_runs_out_of_time_leaves_nothing() {
    let mut fixture = Fixture::new();
    let first = fixture.eval(SURVEY);
    let time_max = std::mem::replace(&mut fixture.evaluator.time_max, Duration::from_millis(1));
    let reply = fixture.eval("string.rep = nil while true do end");
    assert!(reply.contains("of processor time"), "{reply}");
    fixture.evaluator.time_max = time_max;
    assert!(fixture.eval(SURVEY) == first);
}

#[test]
fn a_script_sees_its_own_changes_but_not_those_of_its_last_run() {
    let mut fixture = Fixture::new();
    let script = "local upvalue = 0 local function count() upvalue = upvalue + 1 return upvalue end \
                  math.pi = math.pi + count() function string.own() return math.floor(math.pi) end return ('x'):own()";
    for _ in 0..3 {
        assert_eq!(fixture.eval(script), "Integer(4)");
        assert!(fixture.sandbox.kept_bytes().is_some());
    }
}

#[test]
fn a_script_reaches_neither_environments_nor_the_collector() {
    let mut fixture = Fixture::new();
    for name in
        "getfenv setfenv debug collectgarbage gcinfo newproxy load loadstring coroutine cmsgpack".split(' ')
    {
        assert!(fixture.eval(&format!("return {name}")).contains("nonexistent global"), "{name}");
    }
}

#[test]
fn a_seed_lasts_for_one_run() {
    let mut fixture = Fixture::new();
    let draw = "return {math.random(1e9), math.random(1e9)}";
    let seeded = format!("math.randomseed(7) {draw}");
    assert_eq!(fixture.eval(&seeded), fixture.eval(&seeded));
    let mut draw_after_seed = || {
        fixture.eval("math.randomseed(7)");
        fixture.eval(draw)
    };
    assert_ne!(draw_after_seed(), draw_after_seed());
}

#[test]
fn random_numbers_are_those_of_lrand48_within_the_given_bounds() {
    let mut fixture = Fixture::new();
    for (script, says) in [
        ("math.randomseed(0) return math.random() * (2^31 - 1) + 0.5", "Integer(366850414)"),
        ("math.randomseed(2^40) return math.random(100)", "Integer(18)"),
        ("return math.random('-3.5', -3)", "Integer(-3)"),
        ("math.random(0)", "user_script:1: bad argument #1 to 'random' (interval is empty)"),
        ("math.random(2, 1)", "user_script:1: bad argument #2 to 'random' (interval is empty)"),
        ("math.random(1, {})", "user_script:1: bad argument #2 to 'random' (number expected, got table)"),
        ("math.random(1, 2, 3)", "user_script:1: wrong number of arguments"),
    ] {
        let reply = fixture.eval(script);
        assert!(reply.contains(says), "{script}: {reply}");
    }
}

/// The probes' lengths lie on both sides of the kept state's size.
#[test]
fn earlier_garbage_does_not_move_the_collector() {
    let mut fixture = Fixture::new();
    for length in ["1000", "12000", "13000", "14000", "15000", "100000"] {
        let probe = ["EVAL", COLLECTOR_PROBE, "0", length];
        let first = Fixture::new().call(&probe);
        assert_eq!(first == "Nil", length != "100000", "{length}: {first}");
        for garbage in [0, 500, 1_500, 5_000] {
            fixture.eval(&format!("for n = 1, {garbage} do local garbage = {{}} end"));
            assert_eq!(fixture.call(&probe), first, "{length} after {garbage}");
        }
    }
}

#[test]
fn earlier_scripts_change_neither_the_memory_nor_the_depth_that_a_script_gets() {
    let memory_probe = "local all, part = {}, ('x'):rep(9999) \
                        pcall(function() for n = 1, 1e4 do all[n] = n .. part end end) return #all";
    let shrink = format!("pcall(function() {DEPTH_PROBE} end) for n = 1, 1e5 do local garbage = {{}} end");
    for probe in [memory_probe, DEPTH_PROBE] {
        let mut fixture = Fixture::new();
        let first = fixture.eval(probe);
        assert!(first.starts_with("Integer"), "{first}");
        for earlier in
            ["string.own = ('x'):rep(9e4)", "for n = 1, 999 do local t = {} end", DEPTH_PROBE, &shrink]
        {
            fixture.eval(earlier);
            assert_eq!(fixture.eval(probe), first, "{earlier}");
        }
    }
}

/// The first call spends nearly all steps at no cost.
#[test]
fn earlier_scripts_do_not_change_the_instructions_that_a_script_gets() {
    let script =
        "pcall(table.insert, 'no table', -39.99e6, 1) local _ = cjson for n = 1, ARGV[1] do end return 1";
    let ends = |fixture: &mut Fixture, loops: &u32| {
        fixture.call(&["EVAL", script, "0", &loops.to_string()]) == "Integer(1)"
    };
    let most = Vec::from_iter(1..5_000).partition_point(|loops| ends(&mut Fixture::new(), loops)) as u32;
    assert!((1..4_999).contains(&most), "{most}");
    let mut fixture = Fixture::new();
    for earlier in [1, 40, 80, 120] {
        for loops in [most, most + 1] {
            assert!(ends(&mut fixture, &earlier));
            assert_eq!(ends(&mut fixture, &loops), loops == most, "{loops} after {earlier}");
        }
    }
}

#[test]
fn a_script_that_starts_again_writes_once_and_has_its_whole_limit_on_data() {
    let script = "local part = ('x'):rep(1e5) for n = 1, 100 do redis.pcall('strlen', part, 1) end \
                  local count = redis.call('incr', 'k') local large = part:rep(20) return count";
    assert_eq!(Fixture::new().eval(script), "Integer(1)");
}

#[test]
fn a_compiled_script_outlives_no_flush_and_gains_no_right_to_write() {
    let mut fixture = Fixture::new();
    let script = "return redis.call('incr', 'k')";
    assert_eq!(fixture.eval(script), "Integer(1)");
    assert!(fixture.call(&["EVAL_RO", script, "0"]).contains("not allowed from read-only scripts"));
    assert_eq!(fixture.eval(&format!("#!lua\n{script}")), "Integer(1)");
    assert!(fixture.eval(&format!("#!lua flags=no-writes\n{script}")).contains("not allowed"));
    fixture.call(&["SCRIPT", "FLUSH"]);
    assert!(fixture.call(&["EVALSHA", &sha1(script.as_bytes()), "0"]).contains("NOSCRIPT"));
}

#[test]
fn the_kept_state_stays_small_under_many_different_scripts() {
    let mut fixture = Fixture::new();
    for n in 0..1_000 {
        fixture.eval(&format!("string.own = ('{n}'):rep(3000)"));
        assert!(fixture.sandbox.kept_bytes().is_some_and(|bytes| bytes < 512 << 10), "{n}");
    }
}
