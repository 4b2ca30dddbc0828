//! `/v1/ca`: the certificate that clients such as curl need to verify the nodes of this cluster.

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;

use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw};
use crate::http::problem::{Kind, Problem};

const PEM: &str = "application/x-pem-file";

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/ca", "readCa", ca)
        .public()
        .without_data()
        .description(
            "Returns the certificate of the cluster's certificate authority (CA), in PEM format. It is not secret.",
        )
        .gives_as(PEM, TEXT)
        .problems(&[Kind::NotFound]);
}

async fn ca(req: ApiRequest) -> HandlerResult {
    let Some(authority) = req.api.tls.authority() else {
        let detail = "this node uses the certificate in its setting `tls_cert`: get the CA from the issuer of that \
                      certificate";
        return Err(Problem::new(Kind::NotFound, detail));
    };
    let authority = authority.map_err(|error| Problem::new(Kind::Internal, error.to_string()))?;
    let mut response = Response::new(Body::from(authority.pem()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PEM));
    Ok(Raw(response))
}
