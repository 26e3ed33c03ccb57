// The windowed sum in one thread of Kafka Streams, exactly once.
//
// Arguments: the brokers, the source, and its number of records. Each line of input names a sink.
// A new application then processes the whole source, in this JVM, which stays warm. The answer is
// its records a second, from the end of the first tenth until the last record is committed.

import com.fasterxml.jackson.databind.*;
import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.CountDownLatch;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.processor.api.*;

public class WindowedSum {
    static final ObjectMapper JSON = new ObjectMapper();
    final CountDownLatch processed = new CountDownLatch(1);
    long seen, begun;

    public static void main(String[] arguments) throws Exception {
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", arguments[0]))) {
            for (var sinks = new Scanner(System.in); sinks.hasNextLine(); ) {
                long count = Long.parseLong(arguments[2]);
                System.out.println(new WindowedSum().rate(admin, arguments[0], arguments[1], sinks.nextLine(), count));
            }
        }
    }

    static JsonNode parse(String topic, byte[] value) {
        try {
            return JSON.readTree(value);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    Topology topology(String source, String sink, long count) {
        var builder = new StreamsBuilder();
        Serde<JsonNode> json = Serdes.serdeFrom((topic, value) -> value.toString().getBytes(), WindowedSum::parse);
        builder.stream(source, Consumed.with(Serdes.String(), json).withTimestampExtractor(
                (record, last) -> Math.round(((JsonNode) record.value()).get("created_at").asDouble() * 1000)))
            .processValues(() -> new ContextualFixedKeyProcessor<String, JsonNode, JsonNode>() {
                public void process(FixedKeyRecord<String, JsonNode> record) {
                    context().forward(record);
                    if (++seen == count / 10) begun = System.nanoTime();
                    if (seen == count) {
                        context().commit(); // without waiting for the interval
                        processed.countDown();
                    }
                }
            })
            .groupByKey()
            .windowedBy(TimeWindows.ofSizeWithNoGrace(Duration.ofMinutes(1)))
            .aggregate(() -> 0.0, (key, value, sum) -> sum + value.get("total").asDouble(),
                Materialized.with(Serdes.String(), Serdes.Double()))
            .toStream()
            .map((key, sum) -> KeyValue.pair(key.key(), "{\"start\":" + key.window().start() + ",\"value\":" + sum + "}"))
            .to(sink, Produced.with(Serdes.String(), Serdes.String()));
        return builder.build();
    }

    double rate(Admin admin, String brokers, String source, String sink, long count) throws Exception {
        var settings = new StreamsConfig(Map.of(
            "application.id", sink, "bootstrap.servers", brokers, "state.dir", "streams",
            "processing.guarantee", "exactly_once_v2", "replication.factor", 3,
            "commit.interval.ms", 1000, "statestore.cache.max.bytes", 100 << 20,
            "producer.batch.size", 256 << 10, "producer.transaction.timeout.ms", 60_000,
            "consumer.receive.buffer.bytes", -1));
        try (var streams = new KafkaStreams(topology(source, sink, count), settings)) {
            streams.setUncaughtExceptionHandler(error -> {
                error.printStackTrace();
                Runtime.getRuntime().halt(1);
                return null;
            });
            streams.start();
            processed.await();
            while (admin.listConsumerGroupOffsets(sink).partitionsToOffsetAndMetadata().get().values().stream()
                    .filter(Objects::nonNull).mapToLong(position -> position.offset()).sum() < count) {
                Thread.sleep(20);
            }
            return (count - count / 10) * 1e9 / (System.nanoTime() - begun);
        }
    }
}
