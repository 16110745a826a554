//! Links the binary with packed relative relocations, which shrinks the relocation table that is read at
//! every start by a megabyte. A linker without this option prints a warning and continues.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
