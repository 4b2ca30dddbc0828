//! `/v1/tokens` and `/v1/login`: access tokens, and the cookie in which a browser keeps one.

use axum::http::{HeaderValue, header};
use folkmoot_contract::{AccessToken, CreatedToken, Login, NewToken, Page, RevokedTokens, Role};
use folkmoot_node::cluster::access::{Issued, TokensError};

use super::conflicts::{BY, by};
use crate::http::caller::{COOKIE, no_token, secret};
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw, answer};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT};

/// Scripts cannot read the cookie, and browsers send it neither without TLS nor from pages of other sites.
const COOKIE_TERMS: &str = "Path=/; HttpOnly; Secure; SameSite=Strict";

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/tokens", "createToken", create)
        .for_admins()
        .description("Creates a token. Only this answer contains the secret. This needs no quorum.")
        .takes(&[&BY])
        .problems_of(&[OF_WRITES, &[Kind::BadGrant, Kind::WrongState]]);
    api.on("GET /v1/tokens", "listTokens", list)
        .for_admins()
        .description("Lists the tokens in the order of their ids, including expired and revoked ones.")
        .takes(&[&AFTER, &LIMIT]);
    api.on("DELETE /v1/tokens/{id}", "revokeToken", revoke)
        .for_admins()
        .description("Revokes the token with this id, or all tokens with this name. This needs no quorum.")
        .takes(&[&BY])
        .problems_of(&[OF_WRITES, &[Kind::NotFound]]);
    api.on("POST /v1/login", "logIn", log_in)
        .needs(Role::Read, Subject::Nothing)
        .without_data()
        .description("Stores the request's token in a cookie. A browser then sends the token with each request.")
        .gives::<Login>();
    api.on("DELETE /v1/login", "logOut", log_out)
        .public()
        .without_data()
        .description("Deletes the cookie. The token stays valid.")
        .gives::<Login>();
}

async fn create(req: ApiRequest, request: NewToken) -> HandlerResult<CreatedToken> {
    let actor = req.caller.actor(by(req.params.text(&BY))?);
    req.wait_for_others().await?;
    let Issued { token, secret, missing, .. } = req.node.access_tokens().create(request, &actor).await?;
    Ok(CreatedToken { token, connect: req.api.client_string(secret.clone()).encode(), secret, missing })
}

async fn list(req: ApiRequest) -> HandlerResult<Page<AccessToken>> {
    Ok(req.node.access_tokens().list(req.params.after(), req.params.limit())?.into())
}

async fn revoke(req: ApiRequest) -> HandlerResult<RevokedTokens> {
    let actor = req.caller.actor(by(req.params.text(&BY))?);
    req.wait_for_others().await?;
    Ok(req.node.access_tokens().revoke(req.name(), &actor).await?)
}

async fn log_in(req: ApiRequest) -> HandlerResult {
    let secret = secret(&req.headers)?.ok_or_else(no_token)?;
    with_cookie(&req, req.caller.token().cloned(), format!("{COOKIE}={secret}; {COOKIE_TERMS}"))
}

async fn log_out(req: ApiRequest) -> HandlerResult {
    with_cookie(&req, None, format!("{COOKIE}=; Max-Age=0; {COOKIE_TERMS}"))
}

fn with_cookie(req: &ApiRequest, token: Option<AccessToken>, cookie: String) -> HandlerResult {
    let cookie = HeaderValue::try_from(cookie).map_err(|_| no_token())?;
    let Raw(mut response) = answer(&req.clock, &Login { token });
    response.headers_mut().insert(header::SET_COOKIE, cookie);
    Ok(Raw(response))
}

impl From<TokensError> for Problem {
    fn from(error: TokensError) -> Self {
        let kind = match error {
            TokensError::Write(error) => return error.into(),
            TokensError::Invalid(_) => Kind::BadGrant,
            TokensError::TooMany => Kind::WrongState,
            TokensError::NotFound => Kind::NotFound,
            _ => Kind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}
