//! Compiles RocksDB with `scripts/rocksdb`, in place of the slower build of `librocksdb-sys`.

use std::env;
use std::error::Error;
use std::process::{Command, Stdio};

const SCRIPT: &str = "../../scripts/rocksdb";
/// The value of `ROCKSDB_LIB_DIR` in `.cargo/config.toml`. With any other, `librocksdb-sys` provides the library.
const BUILT_HERE: &str = "built-by-lictor-store";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if !cfg!(feature = "rocksdb") || env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(BUILT_HERE) {
        return Ok(());
    }

    let output = Command::new(SCRIPT)
        .arg(env::var("TARGET")?)
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err("failed to compile RocksDB".into());
    }
    let stdout = String::from_utf8(output.stdout)?;
    let lib_dir = stdout.trim_end();

    println!("cargo::rerun-if-changed={SCRIPT}");
    println!("cargo::rerun-if-changed=../../Cargo.lock");
    println!("cargo::rerun-if-changed={lib_dir}/librocksdb.a");
    println!("cargo::rustc-link-search=native={lib_dir}");
    // Both libraries exist only as static archives. GNU ld needs LZ4 after RocksDB, which calls it.
    println!("cargo::rustc-link-lib=static:-bundle=rocksdb");
    println!("cargo::rustc-link-lib=static:-bundle=lz4");
    Ok(())
}
