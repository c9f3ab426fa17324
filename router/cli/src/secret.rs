//! Generates a cluster secret, and reads the one in `--key-file`. With that, a router that lacks
//! the secret acts as an admin for one request.

use anyhow::Context as _;
use rand::{TryRng, rngs::SysRng};
use weft_api::{Request, Sensitive, Token};
use weft_program::file;

use super::{Context, args::Signing, error::CliError};
use crate::exit_code::ExitCode;

/// Maximum size of a secret file in bytes. A larger file was probably specified by mistake.
pub(super) const FILE_LIMIT: usize = 4 << 10;

/// Prints a new cluster secret.
pub(super) fn generate(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let secret = Token::Secret.write(&random::<32>()?);
    if context.json {
        context
            .output
            .json(&serde_json::json!({ "secret": secret }))?;
    } else {
        context.output.text(&format!("{secret}\n"))?;
    }
    Ok(ExitCode::Done)
}

/// The content of `--key-file`; `None` without that flag.
pub(super) struct KeyFile(pub(super) Option<String>);

impl Signing {
    /// Reads the key file; `-` is stdin.
    pub(super) fn read(&self) -> Result<KeyFile, CliError> {
        let Some(path) = &self.key_file else {
            return Ok(KeyFile(None));
        };
        let text = file::read_argument(path, FILE_LIMIT)
            .with_context(|| format!("cannot read the secret from {}", path.display()))?;
        Ok(KeyFile(Some(text)))
    }
}

impl KeyFile {
    /// Adds the secret to a request that needs an admin.
    pub(super) fn wrap(&self, request: Request) -> Request {
        match &self.0 {
            Some(secret) => Request::WithSecret {
                secret: Sensitive(secret.clone()),
                request: Box::new(request),
            },
            None => request,
        }
    }
}

pub(super) fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    SysRng
        .try_fill_bytes(&mut bytes)
        .context("cannot get random bytes from the kernel")?;
    Ok(bytes)
}
