//! Helpers shared by the account commands: user name parsing and recovery code output.

use coffer_client::{ClientError, Registered};
use coffer_model::name::{NameError, UserName};
use serde_json::json;

use crate::context::Console;

pub(crate) fn user_name(text: &str) -> Result<UserName, ClientError> {
    text.parse().map_err(|why: NameError| ClientError::InvalidName { name: text.to_owned(), why })
}

/// Prints a new recovery code. It cannot be displayed again later.
pub(crate) fn show_code(
    console: &Console,
    name: &UserName,
    outcome_text: &str,
    registered: &Registered,
) {
    let code = registered.recovery_code.to_text();
    console.show(
        &json!({ "user": name.as_str(), "recovery_code": code.as_str() }),
        &format!(
            "user {name} {outcome_text}\n\nrecovery code (write it down; it will not be shown again):\n  {}\n",
            code.as_str()
        ),
    );
}
