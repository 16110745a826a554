//! The HCL and JSON parser must not panic, and the position of an error must lie within the input.

#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| {
    if let Err(error) = lictor_hcl::parse(text) {
        let lines = text.split('\n').count();
        assert!((1..=lines).contains(&(error.at.line as usize)), "{error}");
    }
});
