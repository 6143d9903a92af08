//! The library `cjson` that 0.4.0 gave to Redis scripts, through `raftmap serve --redis`.

use super::fixtures::v0_4;
use super::resp::play_redis_script;

/// As `resp::play_redis_script` reads it. Arguments are split at spaces, so the Lua has none.
const SCRIPT: &str = r#"
    EVAL return(cjson.encode({a={1,cjson.null,'b'}})) 0 -> {"a":[1,null,"b"]}
    EVAL return(cjson.decode(ARGV[1]).a[2]) 0 {"a":[1,7]} -> :7
    EVAL return(cjson.decode('null')==cjson.null) 0 -> :1
    EVAL return(cjson.new().encode({})) 0 -> {}
    EVAL return{cjson._NAME,cjson._VERSION} 0 -> *[cjson 2.1.0]
    EVAL cjson.encode_sparse_array(true);return(cjson.encode({[20]=1})) 0 -> {"20":1}
    EVAL cjson.encode_number_precision(3);return(cjson.encode(1/3)) 0 -> 0.333
    EVAL cjson.encode_invalid_numbers('null');return(cjson.encode(1/0)) 0 -> null
    EVAL return{cjson.encode_max_depth(),cjson.decode_max_depth(),cjson.decode_invalid_numbers(),cjson.encode_keep_buffer()} 0 -> *[:1000 :1000 :1 :1]
    QUIT -> +OK
"#;

#[tokio::test(flavor = "multi_thread")]
async fn scripts_encode_and_decode_json_as_before() {
    let folder = v0_4::unpack();
    play_redis_script(folder.path(), &[], SCRIPT).await;
}
