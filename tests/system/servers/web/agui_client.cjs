// Talks to the server through AG-UI's own client, which verifies each event, and prints what that client then holds.
// It approves every call but those whose arguments have the text `rejects`.
const { client, url, headers, content, rejects } = JSON.parse(process.argv[2]);
const { HttpAgent } = require(client);

async function talk() {
  const agent = new HttpAgent({ url, headers, initialMessages: [{ id: "first", role: "user", content }] });
  const interrupts = [];
  await agent.runAgent();
  while (agent.pendingInterrupts.length) {
    interrupts.push(...agent.pendingInterrupts);
    const resume = agent.pendingInterrupts.map(({ id, metadata }) => {
      const approved = !(rejects && JSON.stringify(metadata.request.args).includes(rejects));
      return { interruptId: id, status: "resolved", payload: { approved } };
    });
    await agent.runAgent({ resume });
  }
  console.log(JSON.stringify({ messages: agent.messages, interrupts }));
}

talk();
