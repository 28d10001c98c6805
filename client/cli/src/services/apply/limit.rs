//! Checks the size of an apply request.

use api::error::Failure;
use api::types::{ApplyRequest, MAX_REQUEST_BYTES};

/// Refuses a request that the agent would not read.
pub(super) fn check(request: &ApplyRequest) -> anyhow::Result<()> {
    let bytes = serde_json::to_vec(request)?.len();
    if bytes <= MAX_REQUEST_BYTES {
        return Ok(());
    }
    let message = format!(
        "project {} is too large: its request has {bytes} bytes, and the limit is {} MiB",
        request.project,
        MAX_REQUEST_BYTES >> 20
    );
    Err(Failure::new(message).hint("split it into several projects, or shorten its labels").into())
}

#[cfg(test)]
mod tests {
    use api::types::ServiceRequest;

    use super::*;

    #[test]
    fn a_thousand_labelled_services_fit_and_a_larger_request_is_refused() {
        let request = |label_bytes| {
            let labels = (0..40).map(|n| (format!("label{n}"), "x".repeat(label_bytes))).collect();
            let services = vec![ServiceRequest { labels, ..ServiceRequest::default() }; 1_000];
            ApplyRequest { project: "shop".into(), services, ..ApplyRequest::default() }
        };
        check(&request(100)).expect("about 4 MiB");
        let error = api::error::report(&check(&request(420)).expect_err("about 17 MiB"));
        assert!(error.contains("the limit is 16 MiB") && error.contains("try: split"), "{error}");
    }
}
