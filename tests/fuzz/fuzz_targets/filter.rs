//! Parsing and evaluating a `?filter` expression must not panic. Validating the expression up front and
//! validating it per row must give the same result for every expression that both modes accept.

#![no_main]

use lictor_filter::{Filter, Validate, catalog};
use lictor_proto::v1::ServiceRow;

libfuzzer_sys::fuzz_target!(|text: &str| {
    let row = ServiceRow {
        id: "web-1".to_owned(),
        service: "web".to_owned(),
        tags: vec!["primary".to_owned(), "v2".to_owned()],
        meta: [("env".to_owned(), "prod".to_owned())].into(),
        port: 8080,
        ..ServiceRow::default()
    };
    let lazy = Filter::new(text, catalog::SERVICE, Validate::PerRow).map(|filter| filter.matches(&row));
    if let Ok(eager) = Filter::new(text, catalog::SERVICE, Validate::Always) {
        assert_eq!(Ok(eager.matches(&row)), lazy);
    }
});
