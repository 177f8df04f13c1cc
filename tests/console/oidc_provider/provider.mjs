// An OpenID provider on loopback: node provider.mjs SETTINGS, where SETTINGS is JSON with port, clients and accounts.
// Its login page asks only for an account's name. It replaces the library's pages, which load fonts from the internet.
import { generateKeyPairSync, randomUUID } from "node:crypto"
import { createServer } from "node:http"
import Provider from "oidc-provider"

const { port, clients, accounts } = JSON.parse(process.argv[2])
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 })
const provider = new Provider(`http://localhost:${port}`, {
  clients,
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  cookies: { keys: [randomUUID()] },
  claims: { openid: ["sub", "amr"], profile: ["name", "realm_access"], email: ["email", "email_verified"] },
  features: { devInteractions: { enabled: false }, rpInitiatedLogout: { enabled: false } },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...accounts[sub] }) }),
  renderError: (context, error) => { context.body = error },
})
const handle = provider.callback()

createServer(async (request, response) => {
  if (!request.url.startsWith("/interaction/")) return handle(request, response)
  const accountId = new URL(request.url, provider.issuer).searchParams.get("account")
  if (!accountId) {
    response.setHeader("content-type", "text/html")
    return response.end('<link rel="icon" href="data:,"><form><label>Account <input name="account"></label><button>Sign in</button></form>')
  }
  const { params } = await provider.interactionDetails(request, response)
  const grant = new provider.Grant({ accountId, clientId: params.client_id })
  grant.addOIDCScope(params.scope)
  const login = { accountId, amr: accounts[accountId].amr ?? ["pwd", "otp"] }
  await provider.interactionFinished(request, response, { login, consent: { grantId: await grant.save() } })
}).listen(port, "127.0.0.1", () => console.log("listening"))
