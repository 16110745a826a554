package bench;

import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.function.BooleanSupplier;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.context.config.annotation.RefreshScope;
import org.springframework.context.annotation.Bean;

/** Tests Spring Cloud Consul: configuration from the KV store, refresh on change, and service discovery. */
@SpringBootApplication
public class App {
    static class Greeting {
        String text;
    }

    @Bean
    @RefreshScope
    Greeting greeting(@Value("${greeting:}") String text) {
        var greeting = new Greeting();
        greeting.text = text;
        return greeting;
    }

    static void check(String description, BooleanSupplier condition) throws InterruptedException {
        var deadline = System.nanoTime() + 30_000_000_000L;
        while (!condition.getAsBoolean() && System.nanoTime() < deadline) {
            Thread.sleep(50);
        }
        System.out.println((condition.getAsBoolean() ? "ok " : "FAIL ") + description);
    }

    public static void main(String[] arguments) throws Exception {
        var context = SpringApplication.run(App.class, arguments);
        var environment = context.getEnvironment();
        check("reads its configuration from the KV store", () -> "hello".equals(environment.getProperty("greeting")));
        var key = URI.create("http://" + System.getenv("CONSUL_HTTP_ADDR") + "/v1/kv/config/bench/greeting");
        var put = HttpRequest.newBuilder(key).PUT(HttpRequest.BodyPublishers.ofString("good day")).build();
        HttpClient.newHttpClient().send(put, BodyHandlers.discarding());
        check("refreshes its configuration when a key changes", () -> "good day".equals(environment.getProperty("greeting")));
        var services = context.getBean(DiscoveryClient.class);
        check("registers itself and is discovered once its health check passes", () -> services.getInstances("bench").size() == 1);
        System.exit(SpringApplication.exit(context));
    }
}
