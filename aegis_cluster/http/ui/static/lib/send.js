// The form that publishes a new message, or a stored one with changes.

import { api } from "./api.js";
import { h, visible } from "./dom.js";
import { choice, dialog, field, link, to } from "./parts.js";

const FORMS = [["json", "JSON"], ["text", "Text"], ["base64", "Bytes in base64"]];
const DEAD_LETTER = "aegis-dead-letter";

function parsed(text, what) {
  try {
    return JSON.parse(text);
  } catch (error) {
    throw new Error(`${what} not valid JSON: ${error.message}`);
  }
}

function payloadOf(message) {
  if (!message) return ["json", "{}"];
  if (message.json != null) return ["json", visible(message.json)];
  // A text field would change line ends and hide control codes.
  if (message.text != null && visible(message.text) === message.text) return ["text", message.text];
  return message.payload == null ? ["json", "null"] : ["base64", message.payload.base64];
}

/** Only what was edited is sent; the server takes the rest from the stored message, byte for byte. */
export function send(topic, message, remark) {
  const [firstForm, text] = payloadOf(message);
  const own = Object.entries(message?.headers ?? {}).filter(([name]) => !name.startsWith(DEAD_LETTER));
  // A key that a field cannot show is edited as JSON.
  const storedKey = message?.decoded_key ?? message?.key ?? "";
  const isPlainKey = typeof storedKey === "string" && visible(storedKey) === storedKey && !storedKey.includes("\n");
  const area = (rows, value) => h("textarea", { rows, spellcheck: "false", value });
  const controls = {
    topic: h("input", { required: true, value: topic }),
    key: h("input.mono", { placeholder: "none", value: isPlainKey ? storedKey : visible(JSON.stringify(storedKey)) }),
    form: choice("Form of the payload", FORMS, firstForm, () => {}),
    payload: area(11, text),
    headers: area(3, visible(JSON.stringify(Object.fromEntries(own), null, 2))),
  };
  controls.payload.autofocus = true;
  const before = Object.fromEntries(Object.entries(controls).map(([name, control]) => [name, control.value]));
  const isNew = (name) => !message || controls[name].value !== before[name];

  function body() {
    const { key, form, payload, headers } = controls;
    const changes = message ? { like: { topic: message.topic, partition: message.partition, offset: message.offset } } : {};
    if (isNew("key")) changes.key = key.value === "" ? null : isPlainKey ? key.value : parsed(key.value, "The key is");
    if (isNew("headers")) changes.headers = parsed(headers.value.trim() || "{}", "The headers are");
    if (isNew("payload") || isNew("form")) {
      if (form.value === "base64") changes.payload = { base64: payload.value.trim() };
      else changes[form.value] = payload.value;
    }
    return changes;
  }

  async function submit(change) {
    const name = controls.topic.value;
    const { partition, offset } = await change(api`/topics/${name}/messages`, body());
    return ["Stored as ", link(to`/topics/${name}/${partition}/${offset}`, `${name} ${partition}/${offset}`)];
  }

  dialog(message ? "Edit and send again" : "Publish a message", [
    message && h("p.muted", remark ?? "This publishes a new message. The stored one stays as it is."),
    h("div.fields", field("Topic", controls.topic), field(isPlainKey ? "Key" : "Key, as JSON", controls.key), field("Form", controls.form)),
    field("Payload", controls.payload),
    h("p.muted", "If the topic has a schema, JSON and text are checked and encoded with it. Bytes are stored as they are."),
    field("Headers, as JSON", controls.headers),
  ], "Send", submit);
}
