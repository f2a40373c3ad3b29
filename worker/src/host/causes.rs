//! Text of an error with its causes, for messages of one line.

use std::error::Error;

use kube::core::Status;

/// The prefixes with which Kubernetes and Helm print an object: as JSON, as quoted JSON, and as a Go value.
const OBJECT_STARTS: [&str; 5] = ["{\"", "{\\\"", "map[", "&value.", "&{"];

/// The error and its causes, without repetitions.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let reason = error.to_string();
        if let Some(status) = error.downcast_ref::<Box<Status>>().filter(|status| !status.message.is_empty())
        {
            // kube's text for a reply of the API server repeats the whole reply in Rust's debug form.
            let of_kube = kube::Error::Api(status.clone()).to_string();
            return text.replace(&of_kube, &without_objects(&status.message));
        }
        if !text.ends_with(&reason) {
            text.push_str(&format!(": {reason}"));
        }
        cause = error.source();
    }
    // kube and hyper begin these errors with the names of their types.
    text.replace("ServiceError: client error (Connect): ", "cannot connect: ").replace("ServiceError: ", "")
}

/// Removes the objects that another program's error message quotes, because they can contain the values of a Secret.
///
/// Everything from the first object to the last closing bracket is removed, since a value may itself contain brackets.
#[doc(hidden)]
pub fn without_objects(message: &str) -> String {
    let Some(start) = OBJECT_STARTS.iter().filter_map(|start| message.find(start)).min() else {
        return message.to_owned();
    };
    let rest = message[start..].rsplit_once(['}', ']']).map_or("", |(_, rest)| rest);
    format!("{}<object left out>{rest}", &message[..start])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_object_is_left_out_and_the_reason_stays() {
        for object in [
            r#"{"data":{"a":"hush}"}}"#,
            r#""{\"data\":{\"a\":\"hush\"}}""#,
            "map[data:map[a:hush]]",
            "&value.valueUnstructured{Value:hush}",
        ] {
            let shown = without_objects(&format!("patch: Invalid value: {object}: illegal base64 data"));
            assert!(!shown.contains("hush") && shown.ends_with(": illegal base64 data"), "{shown}");
        }
        let plain = "data[a]: Required value";
        assert_eq!(without_objects(plain), plain);
    }

    #[tokio::test]
    async fn a_refused_connection_is_shown_without_the_names_of_types() {
        let config = kube::Config::new(format!("http://{}", testkit::ports::free_address()).parse().unwrap());
        let error = crate::host::api_client::client(config).unwrap().apiserver_version().await.unwrap_err();
        assert!(
            with_causes(&error).starts_with("cannot connect: tcp connect error"),
            "{}",
            with_causes(&error)
        );
    }

    #[test]
    fn a_reply_of_the_api_server_is_shown_as_its_message() {
        let status = Status { message: "pods is forbidden".to_owned(), code: 403, ..Status::default() };
        assert_eq!(with_causes(&kube::Error::Api(Box::new(status))), "pods is forbidden");
    }
}
