//! Checks that `src/generated` matches `proto/`. The generated code is committed so that building the server
//! does not require a protobuf compiler. Run `make proto` after changing `proto/`.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

#[test]
fn generated_code_matches_the_proto_files() {
    let crate_dir = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap());
    let committed = crate_dir.join("src/generated");
    let fresh = TempDir::new().unwrap();

    generate(&crate_dir.join("../../proto"), fresh.path()).unwrap();

    for file in fs::read_dir(fresh.path()).unwrap() {
        let file = file.unwrap();
        let (new, old) = (fs::read(file.path()).unwrap(), committed.join(file.file_name()));
        if std::env::var_os("LICTOR_WRITE_PROTO").is_some() {
            fs::write(&old, new).unwrap();
        } else {
            let is_same = fs::read(&old).is_ok_and(|committed| committed == new);
            assert!(is_same, "{} is out of date: run `make proto`", old.display());
        }
    }
}

/// Generates `lictor.v1.rs` (the messages) and `command_kinds.rs` (the field number and name of each command).
fn generate(proto: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    let files = ["command", "handshake", "peer"].map(|name| format!("lictor/v1/{name}.proto"));
    let descriptors = protox::compile(files, [proto])?;
    let entry = descriptors.file.iter().flat_map(|file| &file.message_type);
    let entry = entry.filter(|message| message.name() == "Entry");
    let commands = entry
        .flat_map(|entry| &entry.field)
        .filter(|field| field.oneof_index.is_some());
    let names = commands.map(|field| format!("    ({}, \"{}\"),\n", field.number(), field.name()));
    fs::write(
        out.join("command_kinds.rs"),
        format!("&[\n{}]\n", names.collect::<String>()),
    )?;
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        // Every write moves its `Command` several times, so box the rare large variants to keep the enum small.
        .boxed(".lictor.v1.Entry.command.register")
        .boxed(".lictor.v1.Entry.command.acl_set")
        .boxed(".lictor.v1.Entry.command.acl_bootstrap")
        .boxed(".lictor.v1.Entry.command.acl_replicate")
        .out_dir(out)
        .compile_fds(descriptors)?;
    Ok(())
}
