// The page for signing in, which takes the place of the frame and all views.

import { signIn } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { field, heading, muted, notice } from "../lib/parts.js";

/** `aegis ui` has no users, and signs in by its link. */
function byLink(reason) {
  return h("div.stack", heading("Sign in"), h("p", reason));
}

function byPassword() {
  const name = h("input", { name: "name", autocomplete: "username", autocapitalize: "off", autofocus: true });
  const password = h("input", { name: "password", type: "password", autocomplete: "current-password", required: true });
  const problem = h("div");
  const onsubmit = async (event) => {
    event.preventDefault();
    fill(problem);
    try {
      await signIn(name.value.trim(), password.value);
      location.reload();
    } catch (error) {
      fill(problem, notice(error.message));
    }
  };
  return h("form.stack", { onsubmit },
    heading("Sign in"),
    field("Name", name),
    field("Password", password),
    muted("A token may take the place of the password."),
    problem,
    h("button.primary", "Sign in"));
}

/** problem: the refusal that has led here, if any. */
export const signInPage = (problem) => h("main.sign-in", h("div.card.padded", problem?.needsLink ? byLink(problem.message) : byPassword()));
