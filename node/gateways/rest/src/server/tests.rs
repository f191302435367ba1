//! Tests of the REST port that need no node. tests/tests/gateways/rest_api.rs compares the OpenAPI document
//! with a running one.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;

#[test]
fn the_refusal_announces_its_length() {
    let text = std::str::from_utf8(REFUSAL).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.ends_with(&format!("Content-Length: {}", body.len())), "{}", body.len());
}

#[test]
fn no_route_bypasses_the_openapi_document() {
    let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.ends_with("openapi.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            for method in ["route", "route_service", "nest", "nest_service"] {
                assert!(!text.contains(&format!(".{method}(")), "{}: use `Routes`", path.display());
            }
        }
    }
}

#[test]
fn openapi_references_resolve_and_names_are_unique() {
    let document = Apis::new().document;
    assert_eq!(document.ambiguous_names(), BTreeSet::new(), "rename one type with #[schema(as = ..)]");
    let text = document.text();
    let document: Value = serde_json::from_str(&text).unwrap();
    for reference in text.split("\"$ref\": \"#").skip(1) {
        let pointer = reference.split_once('"').unwrap().0;
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
    let mut ids = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let named: BTreeSet<&str> = path.split('{').skip(1).map(|rest| rest.split_once('}').unwrap().0).collect();
        for operation in methods.as_object().unwrap().values() {
            assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{path}");
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let of_path = parameters.filter(|parameter| parameter["in"] == "path");
            assert_eq!(of_path.map(|parameter| parameter["name"].as_str().unwrap()).collect::<BTreeSet<_>>(), named);
        }
    }
}

#[test]
fn every_call_of_the_admin_api_has_a_route() {
    let text = Apis::new().document.text();
    for id in meridian_admin_api::calls::NAMES.iter().map(|name| admin::handlers::operation_id(name)) {
        assert!(text.contains(&format!(r#""operationId": "{id}""#)), "{id}");
    }
}

#[test]
fn the_types_of_a_handler_describe_its_operation() {
    let document: Value = serde_json::from_str(&Apis::new().document.text()).unwrap();
    let schema = |body: &Value| body["content"][JSON]["schema"]["$ref"].clone();
    let drain = &document["paths"]["/admin/v1/nodes/drain"]["post"];
    assert_eq!(schema(&drain["requestBody"]), "#/components/schemas/DrainRequest");
    assert_eq!(schema(&drain["responses"]["200"]), "#/components/schemas/NodeListing");
    assert_eq!(drain["security"], serde_json::json!([{ "sigv4": [] }]));
    let to = &document["paths"]["/admin/v1/replication/backlog"]["get"]["parameters"][0];
    assert!(to["name"] == "to" && to["in"] == "query" && to["required"] == true && to["description"].is_string());
}
