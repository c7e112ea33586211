// A streamed chat with the AI SDK: ai_app.mjs default|chat|unstored|previous QUESTION ...
import { stepCountIs, streamText, tool } from "ai";
import { z } from "zod";
import { model, provider } from "./connection.mjs";

const [mode, ...questions] = process.argv.slice(2);
const openai = mode === "unstored" ? { store: false, forceReasoning: true, reasoningSummary: "auto" } : {};
let messages = [];
for (const content of questions) {
  messages.push({ role: "user", content });
  const result = streamText({
    model: mode === "chat" ? provider.chat("local") : model,
    system: "Be brief.",
    messages,
    tools: { weather: tool({ inputSchema: z.object({ city: z.string() }), execute: async () => "sunny" }) },
    stopWhen: stepCountIs(2),
    providerOptions: { openai },
    onError: ({ error }) => {
      console.error(error);
      process.exit(1);
    },
  });
  console.log(await result.reasoningText, await result.text);
  messages.push(...(await result.responseMessages));
  if (mode === "previous") {
    messages = [];
    openai.previousResponseId = (await result.providerMetadata).openai.responseId;
  }
}
