// Sends requests through the `openai` library for Node. Input and output are as in python_clients.py.
const readline = require("node:readline");
const { OpenAI } = require("openai");

async function main() {
  const input = readline.createInterface({ input: process.stdin });
  const lines = input[Symbol.asyncIterator]();
  const job = JSON.parse((await lines.next()).value);
  const client = new OpenAI({ baseURL: `${job.url}/v1`, apiKey: "none", defaultHeaders: job.headers, maxRetries: 0 });
  const common = { model: job.model, temperature: 0 };

  async function chat(prompt, tools) {
    const { content, tool_calls } = await client.chat.completions
      .stream({
        ...common,
        messages: [{ role: "user", content: prompt }],
        max_tokens: job.max_tokens,
        tools: tools ? [{ type: "function", function: job.tool }] : undefined,
      })
      .finalMessage();
    return { text: content ?? "", calls: (tool_calls ?? []).map((call) => JSON.parse(call.function.arguments)) };
  }

  async function responses(prompt, tools) {
    const stream = client.responses.stream({
      ...common,
      input: prompt,
      max_output_tokens: job.max_tokens,
      tools: tools ? [{ type: "function", ...job.tool }] : undefined,
    });
    let text = "";
    stream.on("response.output_text.delta", (event) => (text += event.delta));
    const calls = (await stream.finalResponse()).output.filter((item) => item.type === "function_call");
    return { text, calls: calls.map((call) => JSON.parse(call.arguments)) };
  }

  const kinds = ["text", "call"].filter((kind) => kind in job.prompts);
  const requests = [chat, responses].flatMap((send) => kinds.map((kind) => [send, kind]));
  console.log(requests.length);
  await lines.next();
  input.close();
  const results = requests.map(async ([send, kind]) => [
    `node ${send.name}, ${kind}`,
    await send(job.prompts[kind], kind === "call").catch((error) => ({ error: error.name, message: error.message })),
  ]);
  console.log(JSON.stringify(Object.fromEntries(await Promise.all(results))));
}

main();
