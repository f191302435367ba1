//! The OpenID Connect providers of an account.
//!
//! Invariants: nodes contact a provider's address, so only an administrator of the cluster can introduce one. Only an
//! administrator can change a provider whose claims give rights without a role.

use meridian_admin_api::ProviderSettings;
use meridian_object::Provider;

use super::call::{Call, tags_element};
use super::response::{IamError, element, time};

impl Call<'_> {
    pub async fn create_provider(&self) -> Result<String, IamError> {
        let url = self.form.required("Url")?.to_owned();
        let (client_ids, thumbprints) = (self.texts("ClientIDList"), self.texts("ThumbprintList"));
        let settings = ProviderSettings { url, client_ids, thumbprints, mapping: None };
        let arn = format!("arn:aws:iam::{}:oidc-provider/{}", self.account(), settings.name());
        self.may_create(meridian_object::MemberKind::Provider, "iam:CreateOpenIDConnectProvider", &arn)?;
        let accounts = self.objects.accounts();
        let approves =
            |it: &Provider| it.row.account() == accounts.administrator().id && it.settings.is_issuer(&settings.url);
        if !self.caller.admin && !accounts.providers().await?.iter().any(approves) {
            let text = "An administrator of the cluster must register this URL first: meridian sso add URL.";
            return Err(IamError::new("AccessDenied", 403, text));
        }
        accounts.put_provider(self.account(), settings, Some(self.form.tags()?), None, false).await?;
        Ok(element("OpenIDConnectProviderArn", &arn))
    }

    pub async fn get_provider(&self) -> Result<String, IamError> {
        let Provider { row, settings } = self.named_provider("iam:GetOpenIDConnectProvider").await?;
        let list = |name, texts: &[String]| {
            format!("<{name}>{}</{name}>", texts.iter().map(|text| element("member", text)).collect::<String>())
        };
        let parts = [
            element("Url", settings.name()),
            list("ClientIDList", &settings.client_ids),
            list("ThumbprintList", &settings.thumbprints),
            element("CreateDate", &time(row.profile.created_unix_ms)),
            tags_element(&row),
        ];
        Ok(parts.concat())
    }

    pub async fn list_providers(&self) -> Result<String, IamError> {
        self.may("iam:ListOpenIDConnectProviders", &format!("arn:aws:iam::{}:oidc-provider/*", self.account()))?;
        let providers = self.objects.accounts().providers().await?;
        let own = providers.iter().filter(|it| it.row.account() == self.account());
        let members: String = own.map(|it| format!("<member>{}</member>", element("Arn", &it.arn()))).collect();
        Ok(format!("<OpenIDConnectProviderList>{members}</OpenIDConnectProviderList>"))
    }

    /// Deletes a provider, or changes its clients or thumbprints.
    pub async fn change_provider(&self, action: &str) -> Result<String, IamError> {
        let Provider { mut settings, .. } = self.named_provider(&format!("iam:{action}")).await?;
        if settings.mapping.is_some() && !self.caller.admin {
            let text = "This provider was set up by a cluster administrator and can't be changed through IAM.";
            return Err(IamError::new("UnmodifiableEntity", 400, text));
        }
        let accounts = self.objects.accounts();
        match action {
            "DeleteOpenIDConnectProvider" => {
                accounts.delete_provider(self.account(), &settings.url).await?;
                return Ok(String::new());
            }
            "UpdateOpenIDConnectProviderThumbprint" => settings.thumbprints = self.texts("ThumbprintList"),
            _ => {
                let client = self.form.required("ClientID")?;
                settings.client_ids.retain(|id| id != client);
                settings.client_ids.extend(action.starts_with("Add").then(|| client.to_owned()));
            }
        }
        accounts.put_provider(self.account(), settings, None, None, true).await?;
        Ok(String::new())
    }

    pub async fn named_provider(&self, action: &str) -> Result<Provider, IamError> {
        let arn = self.form.required("OpenIDConnectProviderArn")?;
        let mut providers = self.objects.accounts().providers().await?.into_iter();
        let found = providers.find(|it| it.row.account() == self.account() && it.arn() == arn);
        self.may_with(action, arn, found.as_ref().map(|it| &it.row))?;
        found.ok_or_else(|| IamError::no_such("OpenIDConnect provider", arn))
    }

    fn texts(&self, list: &str) -> Vec<String> {
        self.form.members(list).into_iter().map(str::to_owned).collect()
    }
}
