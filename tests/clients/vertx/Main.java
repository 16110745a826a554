import io.vertx.core.Future;
import io.vertx.core.Vertx;
import io.vertx.ext.consul.*;
import java.util.List;
import java.util.concurrent.*;

/** Tests the main features of the Vert.x Consul client and prints one result line for each. */
public class Main {
    static <T> T get(Future<T> future) throws Exception {
        return future.toCompletionStage().toCompletableFuture().get(30, TimeUnit.SECONDS);
    }

    static void check(String description, Callable<Boolean> condition) {
        try {
            System.out.println((condition.call() ? "ok " : "FAIL ") + description);
        } catch (Exception error) {
            System.out.println("FAIL " + description + ": " + error);
        }
    }

    public static void main(String[] arguments) throws Exception {
        var vertx = Vertx.vertx();
        var options = new ConsulClientOptions().setHost("127.0.0.1").setPort(Integer.parseInt(arguments[0]));
        var client = ConsulClient.create(vertx, options);

        check("writes a key with flags, updates it with check-and-set, lists it and deletes it", () -> {
            get(client.putValueWithOptions("app/a", "1", new KeyValueOptions().setFlags(7)));
            var read = get(client.getValue("app/a"));
            var cas = new KeyValueOptions().setCasIndex(read.getModifyIndex());
            var casOk = get(client.putValueWithOptions("app/a", "2", cas)) && !get(client.putValueWithOptions("app/a", "3", cas));
            var listed = get(client.getKeys("app"));
            get(client.deleteValues("app"));
            return read.getFlags() == 7 && casOk && listed.equals(List.of("app/a")) && !get(client.getValue("app/a")).isPresent();
        });
        check("commits a transaction and rolls back a failed one", () -> {
            var set = new TxnKVOperation().setType(TxnKVVerb.SET).setKey("txn").setValue("1");
            var missing = new TxnKVOperation().setType(TxnKVVerb.GET).setKey("missing");
            var failed = get(client.transaction(new TxnRequest().addOperation(set).addOperation(missing)));
            return failed.getErrorsSize() == 1 && !get(client.getValue("txn")).isPresent()
                && get(client.transaction(new TxnRequest().addOperation(set))).getResultsSize() == 1;
        });
        check("acquires a lock, renews the session and passes the lock to another session", () -> {
            var session = get(client.createSessionWithOptions(new SessionOptions().setName("one").setTtl(30).setLockDelay(0)));
            var other = new KeyValueOptions().setAcquireSession(get(client.createSession()));
            var held = get(client.putValueWithOptions("lock", "", new KeyValueOptions().setAcquireSession(session)))
                && !get(client.putValueWithOptions("lock", "", other)) && get(client.renewSession(session)).getId().equals(session);
            get(client.destroySession(session));
            return held && get(client.putValueWithOptions("lock", "", other));
        });
        check("watches a key", () -> {
            var seen = new LinkedBlockingQueue<String>();
            get(client.putValue("watched", "old"));
            Watch.key("watched", vertx, options).setHandler(next -> seen.add(next.succeeded() ? next.nextResult().getValue() : "")).start();
            var first = seen.poll(30, TimeUnit.SECONDS);
            get(client.putValue("watched", "new"));
            return "old".equals(first) && "new".equals(seen.poll(30, TimeUnit.SECONDS));
        });
        check("registers a service with a health check and watches it become healthy", () -> {
            var healthy = new CountDownLatch(1);
            Watch.service("web", vertx, options).setHandler(next -> {
                if (next.succeeded() && next.nextResult().getList().stream().anyMatch(entry -> entry.aggregatedStatus() == CheckStatus.PASSING)) {
                    healthy.countDown();
                }
            }).start();
            get(client.registerService(new ServiceOptions().setName("web").setPort(80).setCheckOptions(new CheckOptions().setTtl("5m"))));
            get(client.passCheck("service:web"));
            return healthy.await(30, TimeUnit.SECONDS) && get(client.catalogServiceNodes("web")).getList().get(0).getPort() == 80;
        });
        check("finds the service with a prepared query", () -> {
            var id = get(client.createPreparedQuery(new PreparedQueryDefinition().setName("web").setService("web")));
            return get(client.executePreparedQuery(id)).getNodes().size() == 1;
        });
        check("fires an event", () -> get(client.fireEvent("deploy")).getName().equals("deploy"));
        get(vertx.close());
    }
}
